"""The public API: validation, errors, and calls over real gRPC."""
