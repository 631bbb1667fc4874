"""Holds one exception whose import path must not change. Saga functions run in `_saga_functions`."""
