"""A batch is a label on ordinary sagas, which a filter counts and aborts."""
