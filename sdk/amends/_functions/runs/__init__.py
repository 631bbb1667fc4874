"""One run of a saga function, which replays the recorded steps and sends new ones. `replaying_run` has the rules."""
