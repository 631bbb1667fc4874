"""The queries of `make bench-list`: each filter alone, with state and time, and in worst-case combinations."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from amends.cli.console.rollbacks import SAMPLE_SIZE
from amends.v1.saga_pb2 import Saga
from amends.v1.saga_service_pb2 import ListSagasRequest as Query

BY_NAME = "first"
"""The participant that orders and payments name."""

BY_SERVICE = "everything"
"""The participant that serves the other definitions' service."""

FAILED = Saga.STATE_COMPENSATION_FAILED
ROLLBACKS = (Saga.STATE_COMPENSATING, Saga.STATE_COMPENSATED, FAILED)
ENDED = (Saga.STATE_COMMITTED, Saga.STATE_COMPENSATED)


def ago(now: datetime, **span: float) -> Timestamp:
    """An instant before now."""
    stamp = Timestamp()
    stamp.FromDatetime(now - timedelta(**span))
    return stamp


def singles(now: datetime, newest_order: str) -> dict[str, Query]:
    """Each filter by itself."""
    return {
        "nothing": Query(),
        "running": Query(states=[Saga.STATE_RUNNING]),
        "committed": Query(states=[Saga.STATE_COMMITTED]),
        "definition": Query(definition_name="order"),
        "definition_of_old": Query(definition_name="legacy"),
        "definition_rare": Query(definition_name="rare"),
        "version": Query(definition_name="order", definition_version=newest_order),
        "label_of_all": Query(labels={"env": "production"}),
        "label_of_some": Query(labels={"tenant": "t7"}),
        "label_of_few": Query(labels={"campaign": "spring"}),
        "label_of_one": Query(labels={"order": "o-4711"}),
        "signal_key": Query(signal_key="TRK-1"),
        "label_of_none": Query(labels={"env": "test"}),
        "attention": Query(attention_required=True),
        "unproven": Query(unproven=True),
        "unchecked": Query(unchecked=True),
        "owed": Query(compensations_owed=True),
        "given_up": Query(given_up=True),
        "failure_step": Query(failure_step="step1"),
        "failure_reason": Query(failure_reason="TIMED_OUT"),
        "failure_reason_of_none": Query(failure_reason="NO_STOCK"),
        "participant_named": Query(participant=BY_NAME),
        "participant_serving": Query(participant=BY_SERVICE),
        "participant_chosen": Query(participant="bank-a"),
        "created_since": Query(earliest_create_time=ago(now, hours=5)),
        "created_until": Query(latest_create_time=ago(now, days=15)),
        "updated_since": Query(earliest_update_time=ago(now, minutes=5)),
        "updated_until": Query(latest_update_time=ago(now, days=25)),
        "updated_within": Query(
            earliest_update_time=ago(now, days=12, minutes=2), latest_update_time=ago(now, days=12)
        ),
        "ended_since": Query(earliest_end_time=ago(now, minutes=5)),
        "ended_until": Query(latest_end_time=ago(now, days=25)),
        "ended_on_a_day": Query(earliest_end_time=ago(now, days=13), latest_end_time=ago(now, days=12)),
        "any_failure": Query(states=ROLLBACKS),
        "stalled": Query(stalled_for=Duration(seconds=3_600)),
        "stalled_without_waits": Query(stalled_for=Duration(seconds=3_600), without_waits=True),
    }


def combined(name: str, alone: Query, now: datetime) -> Iterator[tuple[str, Query]]:
    """A filter alone, with states, with a span of time, and with both."""
    times = Query(earliest_create_time=ago(now, days=9), latest_create_time=ago(now, days=1, hours=1))
    has_times = alone.HasField("earliest_create_time") or alone.HasField("latest_create_time")
    yield name, alone
    for state, states in (("failed", [FAILED]), ("ended", ENDED)):
        if not alone.states:
            yield f"{name}_{state}", _and(alone, Query(states=states))
            if not has_times:
                yield f"{name}_{state}_time", _and(alone, Query(states=states), times)
    if not has_times:
        yield f"{name}_time", _and(alone, times)


def hard(now: datetime) -> dict[str, Query]:
    """Combinations for which a poor query plan scans many sagas."""
    wide = Query(earliest_update_time=ago(now, days=20), latest_update_time=ago(now, days=10))
    day = Query(earliest_end_time=ago(now, days=13), latest_end_time=ago(now, days=12))
    return {
        "old_definition_and_label_of_all": Query(definition_name="legacy", labels={"env": "production"}),
        "definition_and_label_of_some": Query(definition_name="payment", labels={"tenant": "t7"}),
        "two_labels": Query(labels={"env": "production", "campaign": "spring"}),
        "label_of_all_and_failed": Query(labels={"env": "production"}, states=[FAILED]),
        "attention_that_committed": Query(attention_required=True, states=[Saga.STATE_COMMITTED]),
        "unproven_of_one_tenant": Query(unproven=True, labels={"tenant": "t7"}),
        "failing_method": Query(failing_method="shop.Payments/Charge"),
        "updated_wide": wide,
        "updated_wide_rare": _and(Query(definition_name="rare"), wide),
        "updated_since_of_tenant": Query(labels={"tenant": "t7"}, earliest_update_time=ago(now, hours=1)),
        "updated_since_of_old": Query(definition_name="legacy", earliest_update_time=ago(now, days=5)),
        "ended_in_failure_on_a_day": _and(Query(definition_name="order", states=ROLLBACKS), day),
        "ended_on_a_day_rare": _and(Query(definition_name="rare"), day),
        "ended_on_a_day_of_tenant": _and(Query(labels={"tenant": "t7"}), day),
        "ended_in_a_past_minute": Query(
            earliest_end_time=ago(now, days=12, minutes=1), latest_end_time=ago(now, days=12)
        ),
        "chosen_and_compensated": Query(participant="bank-a", states=[Saga.STATE_COMPENSATED]),
        "everything_at_once": _and(
            Query(definition_name="order", labels={"env": "production", "tenant": "t7"}, states=ENDED, unproven=True),
            Query(participant=BY_NAME),
            wide,
        ),
    }


def overview(now: datetime) -> dict[str, Query]:
    """The lists from which the console's overview samples rollbacks, for a short and a long period."""
    sample = Query(page_size=SAMPLE_SIZE)
    filters = {
        "compensated": Query(states=[Saga.STATE_COMPENSATED]),
        "given_up": Query(given_up=True),
        "unproven": Query(unproven=True),
    }
    return {
        f"overview_{name}_{hours}h": _and(alone, sample, Query(earliest_update_time=ago(now, hours=hours)))
        for name, alone in filters.items()
        for hours in (1, 720)
    }


def now() -> datetime:
    """The reference time of the queries."""
    return datetime.now(UTC)


def _and(first: Query, *others: Query) -> Query:
    both = Query()
    for each in (first, *others):
        both.MergeFrom(each)
    return both
