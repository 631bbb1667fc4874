"""Client-driven sagas, from the SDK and the RPCs to the engine."""
