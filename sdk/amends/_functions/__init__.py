"""Runs saga functions in a participant. `runs` has the rules, and `worker` connects them to a coordinator."""
