"""Protobuf descriptors, message classes and field types."""
