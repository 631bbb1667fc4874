"""Detects trouble: an expired lease, an overloaded or paused node, a silent participant or a crashing saga."""
