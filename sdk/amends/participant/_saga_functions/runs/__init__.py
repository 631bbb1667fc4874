"""One run of a saga function, which replays the recorded steps and sends the new ones. `run` has the rules."""
