"""Rehearsals: virtual time, in-process gRPC and fault hooks."""
