"""The writer thread and its statements.

The writer receives decisions in small groups, so that one group can commit while the event loop decides the next. On
PostgreSQL a batch takes two round trips: BEGIN with `postgresql.batch_statement`, and then COMMIT. Only conflicts and
errors need more.
"""
