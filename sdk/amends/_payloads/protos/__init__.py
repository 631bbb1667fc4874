"""Collects protobuf descriptors, and registers the files that the SDK derives from Python code."""
