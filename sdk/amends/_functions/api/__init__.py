"""The objects that a user's saga function calls: its `saga` argument, its savepoints and its signals."""
