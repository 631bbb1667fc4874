"""Explores a saga function on the real core, with an abstract run that may send any request.

`scenarios` lists what a run may ask for, and `moves` yields what may happen next. `state` records what the runs, the
participants and the senders know, apart from the saga's rows. `rules` and `wait_rules` compare the two, and `search`
visits each state.
"""
