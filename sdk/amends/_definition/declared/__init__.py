"""The parts of a declared saga: its steps, conditions, waits and locks, and the checks that `Saga` runs on them."""
