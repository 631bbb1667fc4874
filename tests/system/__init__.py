"""Tests of the coordinator, the SDK and participants together."""
