"""The engine in the test process, with real gRPC and a real ledger."""
