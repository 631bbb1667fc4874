"""Runs sagas: feeds events to the core, writes its decisions and executes their instructions.

The engine owns tasks and timers. It reaches SQL and gRPC only through ports.
"""
