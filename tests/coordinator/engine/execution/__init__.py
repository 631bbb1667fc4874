"""The executors of loaded sagas."""
