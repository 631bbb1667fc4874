"""The saga state machine.

The core is pure: it uses no I/O, clock, randomness, threads or wire formats, and imports no other amends package.
"""
