"""Tests of the saga builder and client."""
