"""Random saga functions, for `make generated` and `make chaos`.

A function's input holds a small program (`syntax`, `draw`), which `service` interprets with the real SDK. `actors` are
its client and its operator. `reference` evaluates the same program without the SDK or asyncio, and `oracle` compares
that result with the participant's rows.
"""
