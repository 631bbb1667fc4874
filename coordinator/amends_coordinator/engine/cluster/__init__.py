"""Background work of a node: heartbeats, sweeps and retention."""
