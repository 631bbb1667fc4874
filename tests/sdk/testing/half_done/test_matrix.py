"""The fault matrix finds a lookup that accepts a part of a long step's work, and passes one that does not."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from amends import Committed, Rejected, RunningSaga, Service
from amends.testing import FaultMatrix
from tests.sdk.testing.half_done.rehearsals import HEARTBEAT, HOURS, pieces

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time, pytest.mark.slow]

ROWS = 4
FAULT = "fail-after-checkpoint"


class World:
    def __init__(self, service, store):
        self.service = service
        self.store = store
        vars(store).update(rows=set(), is_published=False, is_cancelled=False)

    def participants(self):
        return {"worker": [self.service]}

    def check(self, end):
        assert self.store.is_published == isinstance(end, Committed)
        assert len(self.store.rows) == (ROWS if self.store.is_published else 0)


def matrix_of(kind, is_found, *, piece_s=1):
    """Return the matrix of an import that can be published only once. `is_found` is its lookup, or None."""
    service = Service("half_done.Catalogue", barrier=False)
    store = SimpleNamespace()

    @service.step(heartbeat=HEARTBEAT)
    async def load() -> str:
        async for number in pieces(ROWS, piece_s):
            if store.is_cancelled:
                raise Rejected("the import is cancelled", reason="CANCELLED")
            store.rows.add(number)
        if store.is_published or store.is_cancelled:
            raise Rejected("the catalogue is published already", reason="PUBLISHED")
        store.is_published = True
        return "done"

    async def find_import() -> str | None:
        return "done" if is_found(store) else None

    if is_found:
        load.lookup(whole=True)(find_import)

    @load.compensate
    async def drop() -> None:
        vars(store).update(rows=set(), is_published=False, is_cancelled=True)

    @service.saga(timeout=HOURS / 5)
    async def migrate(saga: RunningSaga) -> None:
        await getattr(saga, kind)(load())

    return FaultMatrix(migrate(), world=lambda: nullcontext(World(service, store)), accept_late_requests=["load"])


def is_published(store):
    return store.is_published


def has_any_row(store):
    return bool(store.rows)


@pytest.mark.parametrize("kind", ["call", "pivot"])
def test_case_finds_a_lookup_that_accepts_a_part_and_gives_advice(kind):
    result = matrix_of(kind, has_any_row).run(f"migrate/load/action/{FAULT}")

    assert [finding.partition(":")[0] for finding in result.findings] == ["World.check"]
    assert "Its lookup must find only finished work" in " ".join(result.report().split())


@pytest.mark.parametrize(
    ("kind", "end"),
    [
        ("call", "COMPENSATED: step 'load': the step fails at its next piece [OUTCOME_UNKNOWN], unproven"),
        ("pivot", "COMMITTED, after an operator's retry"),
    ],
)
def test_case_passes_a_lookup_that_finds_only_finished_work(kind, end):
    result = matrix_of(kind, is_published).run(f"migrate/load/action/{FAULT}")

    assert result.met
    assert result.findings == ()
    assert result.end == end


def test_only_a_step_with_a_lookup_gets_the_case_and_the_sample_has_it():
    assert FAULT not in {case.fault for case in matrix_of("call", None).cases()}
    assert FAULT in {case.fault for case in matrix_of("call", is_published).sample()}


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["pivot", "call"])
@pytest.mark.parametrize("piece_s", [0, 1])
def test_import_that_is_published_once_passes_every_case(kind, piece_s):
    """If a refusal after a checkpoint always overruled the lookup, a crash before the reply would undo this import."""
    matrix = matrix_of(kind, is_published, piece_s=piece_s)

    results = [matrix.run(case) for case in matrix.cases()]

    assert [result.report() for result in results if result.findings] == []
