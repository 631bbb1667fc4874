"""Identifies callers, and decides what they may do, see and consume. `grpc_api.access` applies it to each RPC."""
