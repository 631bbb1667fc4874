"""Shows what a step with `rejects=` makes of a client library's exception."""

import asyncio
from dataclasses import dataclass

import pytest

from amends import Rejected, Service
from amends._steps.python_steps.user_functions import action_of
from amends._steps.refusals import OutcomeUnknownError
from amends._warnings.emitting import Collector, current_collector


@dataclass
class Item:
    name: str = "tea"


class PaymentError(Exception):
    pass


def error_of(post, *arguments, **options):
    try:
        if coroutine := post(*arguments, **options):
            asyncio.run(coroutine)
    except Exception as error:  # noqa: BLE001 - each library has its own classes
        return error
    pytest.fail("the request succeeded")


def is_rejection(error, rejects=PaymentError, **declared):
    """Run a step that wraps the error in its `PaymentError`, unless `rejects` names the error's own class."""

    @Service("lost.Payments", barrier=False).step(rejects=rejects, **declared)
    def charge(item: Item) -> None:
        if isinstance(error, rejects):
            raise error
        raise PaymentError from error

    with pytest.raises((Rejected, PaymentError, OutcomeUnknownError, type(error))) as raised:
        action_of(charge)(Item())
    return raised.type is Rejected


def outcome_of(error, rejects=PaymentError):
    """Return "rejected", "unknown", or "unclear" for an unknown outcome that gets a notice."""
    collector = Collector()
    token = current_collector.set(collector)
    try:
        if is_rejection(error, rejects):
            return "rejected"
    finally:
        current_collector.reset(token)
    return "unclear" if collector.notices else "unknown"
