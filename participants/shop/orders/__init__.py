"""Orders: customers' purchases."""
