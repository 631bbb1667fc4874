"""Which responses are retried, for how long, and with which key."""
