"""Unit tests of logs and the event feed."""
