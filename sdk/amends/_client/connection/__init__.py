"""Connects to the coordinator: channels, credentials and failover."""
