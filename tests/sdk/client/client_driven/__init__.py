"""The client's part of client-driven sagas."""
