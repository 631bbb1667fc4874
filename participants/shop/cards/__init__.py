"""A fake third-party card provider, with an HTTP API and its own database."""
