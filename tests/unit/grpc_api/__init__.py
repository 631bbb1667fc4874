"""Unit tests of the API and the participant registry."""
