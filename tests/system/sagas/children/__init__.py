"""Child sagas, dead letter handlers and sleeps from data, from the builder to the coordinator."""
