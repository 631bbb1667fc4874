"""The public gRPC API. Servicers validate requests, call the engine and map results; they make no saga decisions."""
