"""TLS, authentication, authorization, redaction and limits over real gRPC."""
