"""Failure scenarios over real gRPC and a real ledger, checked against the participants' own journal."""
