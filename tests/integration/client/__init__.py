"""The SDK client over real gRPC."""
