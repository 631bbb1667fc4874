"""Replays finished turns and steps for restarted code inside a sequence. `_restarts` judges that code."""
