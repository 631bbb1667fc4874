"""Runs saga functions in a participant. `run` has the rules, and `worker` connects them to a coordinator."""
