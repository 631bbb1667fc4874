"""Operator commands and watches, over gRPC and through the CLI."""
