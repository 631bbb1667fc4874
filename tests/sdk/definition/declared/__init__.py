"""The steps, order and children of declared sagas."""
