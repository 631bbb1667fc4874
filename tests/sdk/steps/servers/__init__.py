"""The servers and interceptors that receive step calls."""
