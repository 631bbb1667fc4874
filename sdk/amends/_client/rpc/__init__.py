"""Sends the client's requests to the coordinator, with deadlines, retries, batching and flow control."""
