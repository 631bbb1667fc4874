"""The limits on handlers, and the watchdog."""
