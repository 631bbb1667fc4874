"""Turns an async function into a test that runs on virtual time."""

import inspect
from functools import partial, wraps

from amends.testing import run


def on_virtual_time(test, main=None, *, supplied_count=0, longest=None):
    """Decorate an async test so that it runs on virtual time. Its fixtures and parameters work as usual.

    Args:
        test: The async function.
        main: An async function that sets up a harness and calls the test. It gets pytest's arguments by keyword.
        supplied_count: How many of the test's first arguments come from `main`, and not from pytest.
        longest: The limit on virtual time, as in `amends.testing.run`.
    """

    @wraps(test)
    def blocking(**arguments):
        run(partial(main or test, **arguments), longest=longest)

    parameters = list(inspect.signature(test).parameters.values())
    blocking.__signature__ = inspect.Signature(parameters[supplied_count:])
    return blocking
