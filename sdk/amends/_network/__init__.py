"""What the SDK and the coordinator need around gRPC: TLS, addresses, handlers, shutdown and trace context."""
