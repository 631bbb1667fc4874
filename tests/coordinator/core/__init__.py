"""Unit tests of the saga state machine."""
