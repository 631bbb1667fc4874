"""Embedded mode: a coordinator and a participant inside the application's process."""
