"""Event orders that break a naive coordinator, run over real gRPC on both databases."""
