"""Tests of the example participants and the demo."""
