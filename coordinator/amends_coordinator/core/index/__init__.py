"""Indexes of a saga's intents, so that a decision's cost does not grow with the saga.

An index is a function of the saga's rows and plan. It is never stored. A loaded saga builds it on first use, and each
later decision indexes only the intents that have changed. The rules in `core` use it to find the few steps and calls
that need a look. tests/verification/model/test_index.py compares it with a rebuilt one after every transition.
"""
