"""Invalid, repeated, conflicting and large client requests."""
