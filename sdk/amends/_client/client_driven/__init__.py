"""Client-driven sagas, whose steps the client's own code chooses one at a time."""
