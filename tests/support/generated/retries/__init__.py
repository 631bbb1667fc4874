"""Sagas with a `repair_timeout`, and operators who retry them at random. The chaos test runs them too.

Every saga books a room, then a car and a boat, waits for an approval, pays and ships. It is declared or a function, and
its car and boat come one after the other or in parallel. One step may be flawed until an operator cures it or corrects
the input. The operators also rewind healthy sagas, and a client may abort at any time.
"""
