"""Tests of saga functions in the SDK."""
