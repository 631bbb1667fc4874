"""The API as grpcurl and `buf curl` see it."""
