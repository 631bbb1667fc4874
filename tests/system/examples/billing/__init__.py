"""Tests of the billing example."""
