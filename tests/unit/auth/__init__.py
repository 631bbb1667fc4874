"""The auth package without a server."""
