"""Every adapter returns the same sagas for each filter and combination of filters."""

import dataclasses
from collections.abc import Callable, Sequence
from itertools import product

import pytest
from msgspec.structs import replace

from amends_coordinator.core.model.ids import DeadLetterId, DefinitionVersion, Instant, SagaId
from amends_coordinator.core.model.links import Check, Links
from amends_coordinator.core.model.plan import StoredDefinition
from amends_coordinator.core.model.saga import DeadLetter, Failure, IndexedIntents, Saga
from amends_coordinator.core.model.states import DeadLetterReason, IntentState, SagaState
from amends_coordinator.ledger.sql.read import index_scans, listing
from amends_coordinator.ports.ledger import Ledger
from amends_coordinator.ports.ledger.filters import SagaFilter, ServedBy, Span
from tests.support.ledger.sagas import DEFINITION, after, intent, new, plan_of, saga, succeeded, write
from tests.support.ledger.storage import LedgerStorage, opened

pytestmark = pytest.mark.conformance

COUNT = 90
LIMIT = 24
CHECKED = Links(check=Check(actor="ada", claimed_actor="", reason="no charge remains", time=after(3)))
QUOTES_A_CHECK = Links(reported='"check":{')
NEWER = dataclasses.replace(DEFINITION, version=DefinitionVersion("1111111111111111"), created_time=after(1))
OTHER = StoredDefinition(
    name="refund", version=DefinitionVersion("2222222222222222"), content=b"refund", created_time=after(2)
)

BANK_A = "bank-a"
SERVED = ServedBy(participant=BANK_A, names=frozenset({OTHER.name}), versions=frozenset({(NEWER.name, NEWER.version)}))

Test = Callable[[Saga, frozenset[str]], bool]

FAILURES = [
    Failure(step=step, reason=reason, status_code=code, message="", time=after(300 if step else 0))
    for step, reason, code in (
        (None, "TIMED_OUT", ""),
        (None, "ABORTED", ""),
        ("ship.1", "OUTCOME_UNKNOWN", "UNAVAILABLE"),
        ("ship.10", "NO_STOCK", "OK"),
        ("shipping", "NOT_FOUND", "NOT_FOUND"),
        ("pay", "TIMED_OUT", "FAILED_PRECONDITION"),
        ("pay", "OUTCOME_UNKNOWN", "FAILED_PRECONDITION"),
    )
]


def failed_with(*numbers: int) -> Test:
    return lambda each, _: each.failure in [FAILURES[number] for number in numbers]


ALONE: dict[str, tuple[SagaFilter, Test]] = {
    "nothing": (SagaFilter(), lambda _, __: True),
    "definition": (SagaFilter(definition_name="order"), lambda each, _: each.plan.name == "order"),
    "another definition": (SagaFilter(definition_name="refund"), lambda each, _: each.plan.name == "refund"),
    "version": (
        SagaFilter(definition_name="order", definition_version=NEWER.version),
        lambda each, _: each.plan.name == "order" and each.plan.version == NEWER.version,
    ),
    "common label": (
        SagaFilter(labels=frozendict({"team": "shop"})),
        lambda each, _: each.labels.get("team") == "shop",
    ),
    "rare label": (
        SagaFilter(labels=frozendict({"ticket": "ä 1"})),
        lambda each, _: each.labels.get("ticket") == "ä 1",
    ),
    "two labels": (
        SagaFilter(labels=frozendict({"team": "shop", "tenant": "t2"})),
        lambda each, _: each.labels.get("team") == "shop" and each.labels.get("tenant") == "t2",
    ),
    "unknown label": (SagaFilter(labels=frozendict({"team": "none"})), lambda _, __: False),
    "attention": (SagaFilter(attention_required=True), lambda each, _: each.attention_required),
    "unproven": (SagaFilter(unproven=True), lambda each, _: each.unproven),
    "unchecked": (
        SagaFilter(unchecked=True),
        lambda each, _: (each.unproven or each.signal_lost) and each.check is None,
    ),
    "owed": (SagaFilter(compensations_owed=True), lambda each, _: each.compensations_owed > 0),
    "may be given up": (SagaFilter(may_be_given_up=True), failed_with(0, 2, 4, 6)),
    "failure step": (SagaFilter(failure_step="ship"), failed_with(2, 3)),
    "failed item": (SagaFilter(failure_step="ship.1"), failed_with(2)),
    "no failure step": (SagaFilter(failure_step="-"), failed_with(0, 1)),
    "failure reason": (SagaFilter(failure_reason="TIMED_OUT"), failed_with(0, 5)),
    "participant": (
        SagaFilter(served_by=SERVED),
        lambda each, chosen: each.plan.version == NEWER.version or each.plan.name == OTHER.name or BANK_A in chosen,
    ),
    "participant of an input alone": (
        SagaFilter(served_by=ServedBy(participant=BANK_A)),
        lambda _, chosen: BANK_A in chosen,
    ),
    "updated since": (
        SagaFilter(updated=Span(earliest=after(600))),
        lambda each, _: each.updated_time >= after(600),
    ),
    "updated until": (SagaFilter(updated=Span(latest=after(600))), lambda each, _: each.updated_time <= after(600)),
    "updated within": (
        SagaFilter(updated=Span(earliest=after(500), latest=after(560))),
        lambda each, _: after(500) <= each.updated_time <= after(560),
    ),
    "ended since": (
        SagaFilter(ended=Span(earliest=after(600))),
        lambda each, _: each.ended_time is not None and each.ended_time >= after(600),
    ),
    "ended until": (
        SagaFilter(ended=Span(latest=after(600))),
        lambda each, _: each.ended_time is not None and each.ended_time <= after(600),
    ),
    "failed within": (
        SagaFilter(failed=Span(earliest=after(100), latest=after(600))),
        lambda each, _: (
            each.state not in (SagaState.RUNNING, SagaState.COMMITTED)
            and each.failure is not None
            and after(100) <= each.failure.time <= after(600)
        ),
    ),
    "stalled": (
        SagaFilter(stalled_since=after(500)),
        lambda each, _: (not each.state.ended or each.due_time is not None) and each.progress_time <= after(500),
    ),
}

STATES: dict[str, frozenset[SagaState]] = {
    "any state": frozenset(),
    "running": frozenset({SagaState.RUNNING}),
    "ended": frozenset({SagaState.COMMITTED, SagaState.COMPENSATED}),
    "three states": frozenset({SagaState.COMMITTED, SagaState.COMPENSATING, SagaState.COMPENSATION_FAILED}),
}

TIMES: dict[str, Span] = {
    "any time": Span(),
    "since": Span(earliest=after(300)),
    "until": Span(latest=after(300)),
    "within": Span(earliest=after(200), latest=after(640)),
}


COMBINED = (
    ("any state", "any time"),
    ("running", "any time"),
    ("ended", "since"),
    ("ended", "until"),
    ("three states", "any time"),
    ("three states", "within"),
    ("any state", "within"),
)


def made(number: int) -> tuple[Saga, Saga, tuple[str, ...]]:
    """Return a saga at its start, the same saga later, and the participants that its input chose."""
    definition = (DEFINITION, DEFINITION, NEWER, OTHER)[number % 4]
    began = replace(
        saga(f"saga-{number:03d}", time=after(10 * (number // 2))),
        plan=plan_of(definition),
        labels=frozendict(
            {"team": "shop" if number % 9 else "warehouse", "tenant": f"t{number % 3}"}
            | ({"ticket": "ä 1"} if number in (11, 60) else {})
        ),
    )
    state = tuple(SagaState)[number % 5]
    written = Instant(began.created_time + 7 * (number % 50))
    letter = DeadLetter(
        id=DeadLetterId(f"{began.id}/-/-/1"),
        step=None,
        direction=None,
        reason=DeadLetterReason.TIMED_OUT,
        last_error="",
        opened_time=written,
        closed_time=None if number % 12 == 3 else written,
    )
    rolls_back = state in (SagaState.COMPENSATING, SagaState.COMPENSATION_FAILED)
    stands = replace(
        began,
        state=state,
        intents=IndexedIntents.of([succeeded(began.intents[0], time=written)]),
        due_time=None if state.ended and number % 10 != 3 else written,
        updated_time=written,
        progress_time=Instant(began.created_time + 3 * (number % 50)),
        failure=FAILURES[number % 7] if rolls_back or state is SagaState.COMPENSATED else None,
        unproven=number % 7 == 1,
        signal_lost=number % 5 == 2,
        links={1: CHECKED, 8: QUOTES_A_CHECK}.get(number % 21),
        compensations_owed=number % 3 if rolls_back else 0,
        dead_letters=(letter,) if number % 6 == 3 else (),
        ended_time=written if state.ended else None,
    )
    chosen = {0: (BANK_A, "bank-b"), 5: ("bank-b",), 7: (BANK_A,)}.get(number % 11, ())
    return began, stands, chosen


async def fill(ledger: Ledger) -> list[tuple[Saga, frozenset[str]]]:
    """Store sagas of every kind, and return them newest first with their chosen participants."""
    for definition in (NEWER, OTHER):
        await ledger.put_definition(definition)
    sagas: list[tuple[Saga, frozenset[str]]] = []
    for began, stands, chosen in map(made, range(COUNT)):
        await ledger.start(replace(new(began), participants=chosen))
        await ledger.append(replace(write(stands, 1), dead_letters=stands.dead_letters))
        sagas.append((stands, frozenset(chosen)))
    return sorted(sagas, key=lambda each: (each[0].created_time, each[0].id), reverse=True)


async def listed(ledger: Ledger, wanted: SagaFilter, *, limit: int) -> list[str]:
    found: list[str] = []
    before: tuple[Instant, SagaId] | None = None
    for _ in range(2 * COUNT):
        page = await ledger.list_sagas(wanted, limit=limit, before=before)
        assert len(page.sagas) <= limit
        assert page.next is None or before is None or page.next < before
        found += [each.saga.id for each in page.sagas]
        before = page.next
        if before is None:
            return found
    raise AssertionError(f"there is no last page: {wanted}")


async def disagreements(ledger: Ledger, combined: Sequence[tuple[str, str]], *, limit: int) -> list[str]:
    """Return the filter combinations that give a wrong list."""
    sagas = await fill(ledger)
    wrong: list[str] = []
    for (name, (alone, test)), (state, time) in product(ALONE.items(), combined):
        states = STATES[state]
        created = TIMES[time]
        found = await listed(ledger, dataclasses.replace(alone, states=states, created=created), limit=limit)
        expected = [
            each.id
            for each, chosen in sagas
            if test(each, chosen) and (not states or each.state in states) and created.holds(each.created_time)
        ]
        if found != expected:
            wrong.append(f"{name}, {state}, {time}: {found} instead of {expected}")
    return wrong


@pytest.mark.sampled(1)
@pytest.mark.slow
async def test_each_filter_alone_and_with_state_and_time(ledger: Ledger) -> None:
    assert await disagreements(ledger, COMBINED, limit=LIMIT) == []


async def test_a_count_covers_the_sagas_of_the_list_once(ledger: Ledger) -> None:
    sagas = await fill(ledger)
    for name in ("nothing", "definition", "version"):
        wanted, test = ALONE[name]
        counted, before = await ledger.count_sagas(wanted, limit=LIMIT, before=None)
        while before is not None:
            page, before = await ledger.count_sagas(wanted, limit=LIMIT, before=before)
            counted += page

        assert sorted(counted) == sorted(
            (each.id, each.state, each.failure.reason if each.failure else "", each.attention_required)
            for each, chosen in sagas
            if test(each, chosen)
        )


async def test_short_pages_omit_no_saga(storage: LedgerStorage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listing, "PROBE", 3)
    monkeypatch.setattr(listing, "FIRST_SLICE", 2)
    monkeypatch.setattr(listing, "MAX_VISITS", 9)
    monkeypatch.setattr(listing, "MAX_IN_WINDOW", 20)
    monkeypatch.setattr(index_scans, "MAX_DEFINITIONS", 0)
    ledger = await opened(storage)
    assert await disagreements(ledger, (("three states", "within"),), limit=6) == []
    await ledger.close()


@pytest.mark.parametrize("labels", [{}, {"team": "shop"}], ids=["by state", "by label"])
async def test_progress_of_a_child_counts_for_the_parent_that_only_waits(
    ledger: Ledger, labels: dict[str, str]
) -> None:
    child = replace(intent("kid"), method="saga:kid", state=IntentState.WAITING)
    signal = replace(intent("nod"), method="", state=IntentState.WAITING, next_attempt_time=after(900))
    own = {"busy": (), "busy~kid": (), "stuck": (), "calls": (intent("pay"),), "waits": (signal,)}
    sagas = [replace(saga(name), intents=IndexedIntents.of([child, *others])) for name, others in own.items()]
    sagas += [saga("stuck~kid"), saga("detaches")]

    busy = ("busy~kid~kid", "calls~kid", "waits~kid", "detaches~kid", "stuck2")
    for each in (*sagas, *(saga(name, time=after(600)) for name in busy)):
        await ledger.start(new(replace(each, labels=labels)))
    found = await listed(ledger, SagaFilter(stalled_since=after(500), labels=labels), limit=LIMIT)

    assert sorted(found) == ["calls", "detaches", "stuck", "stuck~kid", "waits"]


async def test_pagination_is_stable_under_new_starts(ledger: Ledger) -> None:
    sagas = await fill(ledger)
    first = await ledger.list_sagas(SagaFilter(), limit=LIMIT, before=None)
    for number in range(5):
        await ledger.start(new(saga(f"late-{number}", time=after(10_000 + number))))
    second = await ledger.list_sagas(SagaFilter(), limit=LIMIT, before=first.next)
    assert [each.saga.id for each in (*first.sagas, *second.sagas)] == [each.id for each, _ in sagas[: 2 * LIMIT]]


async def test_list_reports_completed_steps(ledger: Ledger) -> None:
    sagas = await fill(ledger)
    page = await ledger.list_sagas(SagaFilter(), limit=COUNT, before=None)
    running = [each for each, _ in sagas if each.state is not SagaState.COMMITTED]
    assert {each.id: page.steps_done[each.id] for each in running} == {each.id: {"reserve"} for each in running}
