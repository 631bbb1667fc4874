"""Tests of the SDK, by package."""
