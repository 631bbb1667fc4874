"""Background work of a node: lease, sweeps and retention."""
