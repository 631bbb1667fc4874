"""Tests of the coordinator, by package."""
