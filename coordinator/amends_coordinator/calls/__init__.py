"""Implements the participants port over gRPC. The engine owns retries; a failed call returns an outcome."""
