"""The client, with declared and client-driven sagas."""
