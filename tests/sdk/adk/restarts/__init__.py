"""The outcome of a saga whose restarted code may have repeated or skipped work."""
