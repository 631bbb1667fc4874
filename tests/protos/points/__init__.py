"""Python stubs of the proto in participants/go, and a servicer that the tests compare with the Go service."""
