"""Model checking of the pure core."""
