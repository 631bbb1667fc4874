"""Registration of definitions, and new versions while sagas run."""
