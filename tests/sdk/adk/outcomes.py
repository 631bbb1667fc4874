"""The outcomes that `Chat.send` returns."""

COMMITTED = ("committed", "")
RUNNING = ("running", "")
