"""Many sagas at once, under seeded random faults or forced garbage collection."""
