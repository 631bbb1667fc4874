"""TLS, authentication, authorization, redaction and overload limits."""
