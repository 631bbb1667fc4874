"""What a restarted custom agent sees of its finished turns."""
