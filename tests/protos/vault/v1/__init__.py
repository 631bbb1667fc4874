"""Generated code for vault.v1."""
