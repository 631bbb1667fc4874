"""Describes a validator's exception without the sensitive values that it may quote.

The text of a decoding error goes to the ledger, where viewers read it unmasked. No search can find a value that a
validator has reformatted, so a message is kept only if it is a constant in the validator's code.
"""

from __future__ import annotations

import traceback

HIDDEN = "the message is hidden, because it may quote a sensitive field"


def without_values(error: BaseException) -> str:
    """Return an exception's message if it is a string literal, or else say which function raised it."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if frames and str(error):
        literals = (constant for constant in frames[-1].f_code.co_consts if isinstance(constant, str))
        if str(error) in literals:
            return str(error)
    source = f" in {frames[-1].f_code.co_name}" if frames else ""
    return f"{type(error).__name__}{source} ({HIDDEN})"
