"""`make soak`: bursts of sagas on default settings, with real processes and real time."""
