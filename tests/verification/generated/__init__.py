"""Generated sagas on the real engine, with virtual time and random faults (`make generated`)."""
