"""Explores declared sagas and saga functions that an operator retries (`make explore ARGS="--only repairs"`).

A rewind gives a step new idempotency keys, so the participants here have one `Truth` for each key. A request under an
old key may still arrive at any time. `rules.py` judges a saga by the effects under all of its keys together.
"""
