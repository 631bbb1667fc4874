"""The barrier: its rules, its SQL, and sagas that depend on it."""
