"""The web console: a client of the public gRPC API that shares the CLI's filters and payload parsing."""
