"""Receives calls from asyncio servers, sync servers and call streams, and serves health checks."""
