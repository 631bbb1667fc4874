"""Coordinators and participants that are killed, paused or stopped."""
