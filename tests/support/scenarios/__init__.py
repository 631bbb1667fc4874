"""Coordinators, scripted participants and the oracle for end-to-end tests."""
