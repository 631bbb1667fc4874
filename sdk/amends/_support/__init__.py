"""Helpers that several packages of the SDK use. Code that the coordinator also needs belongs in `_shared`."""
