"""A sequence from start to outcome: pauses, rollbacks, deploys and the next saga."""
