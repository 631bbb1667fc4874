"""`barrier.effect` with repeated and reordered calls, on both databases and both handler kinds."""

from __future__ import annotations

import grpc
import pytest

from amends import Rejected, TryLater
from amends.barrier import EffectState
from shop.payments.v1.payments_pb2 import AuthorizeResponse, VoidResponse
from tests.support.barrier.django_rig import DjangoEffects
from tests.support.barrier.effects import Rig

pytestmark = pytest.mark.conformance

MADE, VOIDED = AuthorizeResponse(authorization_id="auth-1"), VoidResponse()
NO = grpc.StatusCode.FAILED_PRECONDITION


def died() -> Exception:
    return RuntimeError("the process died here")


def declined() -> Rejected:
    return Rejected("card declined", reason="CARD_DECLINED")


DJANGO = [pytest.param(name, marks=pytest.mark.slow) for name in ("sqlite-loop-django", "postgresql-threads-django")]


@pytest.fixture(params=["sqlite-loop", "sqlite-threads", "postgresql-loop", *DJANGO])
def rig(request: pytest.FixtureRequest) -> Rig:
    """A database with the barrier's tables, and handlers of each kind."""
    name, handlers, *django = request.param.split("-")
    url: str = request.getfixturevalue("sqlite_url" if name == "sqlite" else "empty_postgres")
    return (DjangoEffects if django else Rig)(url, threaded=handlers == "threads")


async def test_a_known_key_is_answered_from_its_row(rig: Rig) -> None:
    """S2: the provider is called once, and the abort reason is replayed."""
    rig.provider.abort_reason = "fraud suspected"
    async with rig.serving() as caller:
        first, again = await caller.act(), await caller.act(amends_attempt="2")
        found = await caller.look_up()
    assert [ended.response for ended in (first, again, found)] == [MADE] * 3
    assert {ended.trailers["amends-abort-bin"] for ended in (first, again, found)} == {b"fraud suspected"}
    (told,) = rig.provider.told
    assert (told.key, told.key_uuid, told.started_before, told.action) == (
        caller.action_key,
        caller.action_key_uuid,
        False,
        None,
    )
    assert rig.states() == {"action": "done"}


async def test_failed_attempt_resumes_with_same_key(rig: Rig) -> None:
    """S2."""
    rig.provider.after = [died()]
    async with rig.serving() as caller:
        assert (await caller.act()).code is grpc.StatusCode.UNKNOWN
        assert rig.states() == {"action": "started"}
        assert (await caller.act(amends_attempt="2")).response == MADE
    assert [effect.started_before for effect in rig.provider.told] == [False, True]
    assert len({effect.key_uuid for effect in rig.provider.told}) == 1
    assert rig.provider.made == {caller.action_key_uuid: "auth-1"}
    assert rig.states() == {"action": "done"}


@pytest.mark.parametrize("kind", ["compensatable", "pivot"])
async def test_a_refusal_is_recorded_and_repeated_sealed(rig: Rig, kind: str) -> None:
    """S4."""
    rig.provider.before = [declined()]
    async with rig.serving(kind=kind) as caller:
        ended = [await caller.act(), await caller.act(amends_attempt="2")]
        assert [(each.code, each.sealed, each.text) for each in ended] == [(NO, True, "card declined")] * 2
        assert str(await caller.look_up()) == "NOT_FOUND sealed"
        assert (await caller.undo()).response == VOIDED
    assert len(rig.provider.told) == 1
    assert rig.states() == {"action": "rejected", "compensation": "done"}


async def test_rejection_with_unstorable_text_is_recorded(rig: Rig) -> None:
    """S4."""
    rig.provider.before = [Rejected("no customer a\0b\udc80")]
    async with rig.serving() as caller:
        ended = [await caller.act(), await caller.act(amends_attempt="2")]
    assert [str(each) for each in ended] == ["FAILED_PRECONDITION sealed"] * 2
    assert rig.states() == {"action": "rejected"}


async def test_rejection_after_failed_attempt_is_not_sealed(rig: Rig) -> None:
    """S4: the earlier attempt may have had its effect."""
    rig.provider.before, rig.provider.after = [None, Rejected("the customer is blocked")], [died()]
    async with rig.serving() as caller:
        await caller.act()
        assert str(await caller.act(amends_attempt="2")) == "FAILED_PRECONDITION"
        assert rig.states() == {"action": "started"}
        assert (await caller.undo()).response == VOIDED
    assert rig.provider.undone == set(rig.provider.made)


async def test_sealed_rejection_covers_earlier_attempts(rig: Rig) -> None:
    """S4."""
    rig.provider.before = [died(), Rejected("card declined", sealed=True)]
    async with rig.serving() as caller:
        await caller.act()
        ended = [str(await caller.act(amends_attempt=attempt)) for attempt in ("2", "3")]
    assert ended == ["FAILED_PRECONDITION sealed"] * 2
    assert len(rig.provider.told) == 2


@pytest.mark.parametrize("kind", ["retriable", "read_only"])
async def test_retriable_rejection_is_never_sealed(rig: Rig, kind: str) -> None:
    """S6."""
    rig.provider.before = [Rejected("not today", sealed=True)]
    async with rig.serving(kind=kind) as caller:
        assert str(await caller.act()) == "FAILED_PRECONDITION"
        assert (await caller.act(amends_attempt="2")).response == MADE


async def test_try_later_leaves_effect_started(rig: Rig) -> None:
    """S2."""
    rig.provider.before = [TryLater("busy")]
    async with rig.serving() as caller:
        ended = await caller.act()
        assert (ended.code, ended.trailers["amends-executed"]) == (grpc.StatusCode.UNAVAILABLE, "no")
        assert (await caller.act(amends_attempt="2")).response == MADE


async def test_key_reuse_is_refused(rig: Rig) -> None:
    """S2: even after a restart, or while the first request is only started."""
    rig.provider.after = [died()]
    async with rig.serving() as caller:
        await caller.act()
    async with rig.serving() as caller:
        assert (await caller.act("bob")).code is grpc.StatusCode.ABORTED
    assert len(rig.provider.told) == 1


async def test_compensation_without_action_leaves_tombstone(rig: Rig) -> None:
    """S4."""
    async with rig.serving() as caller:
        assert [(await caller.undo()).response for _ in range(2)] == [VOIDED] * 2
        assert str(await caller.act()) == "FAILED_PRECONDITION sealed"
    assert rig.provider.told == []
    assert rig.states() == {"action": "null", "compensation": "done"}


async def test_compensation_of_done_action(rig: Rig) -> None:
    """S4: it gets the response, runs once and blocks a late duplicate."""
    async with rig.serving() as caller:
        await caller.act()
        assert [(await caller.undo()).response for _ in range(2)] == [VOIDED] * 2
        assert str(await caller.act(amends_attempt="2")) == "FAILED_PRECONDITION sealed"
        assert (await caller.look_up()).response == MADE
    _, told = rig.provider.told
    assert (told.action, told.action_response, told.action_key) == (EffectState.DONE, MADE, caller.action_key)
    assert rig.provider.undone == {caller.action_key_uuid}
    assert rig.states() == {"action": "undone", "compensation": "done"}


async def test_compensation_of_started_action_queries_provider(rig: Rig) -> None:
    """S4."""
    rig.provider.after = [died()]
    async with rig.serving() as caller:
        await caller.act()
        assert (await caller.undo()).response == VOIDED
        assert str(await caller.act(amends_attempt="2")) == "FAILED_PRECONDITION sealed"
        assert (await caller.look_up()).code is grpc.StatusCode.ABORTED
    _, told = rig.provider.told
    assert (told.action, told.action_response, told.action_key_uuid) == (
        EffectState.STARTED,
        None,
        caller.action_key_uuid,
    )
    assert rig.states() == {"action": "undone", "compensation": "done"}


@pytest.mark.parametrize("known", [EffectState.STARTED, EffectState.DONE])
async def test_a_compensation_is_repeated_until_it_is_done(rig: Rig, known: EffectState) -> None:
    """S4: its rejections are not final."""
    async with rig.serving() as caller:
        rig.provider.after = [died() if known is EffectState.STARTED else None, died()]
        await caller.act()
        rig.provider.before = [None, Rejected("the provider is closed on Sundays")]
        ended = [str(await caller.undo(amends_attempt=str(attempt))) for attempt in (1, 2, 3)]
    assert ended == ["UNKNOWN", "FAILED_PRECONDITION", "OK"]
    assert [effect.action for effect in rig.provider.told[1:]] == [known] * 3
    assert [effect.started_before for effect in rig.provider.told[1:]] == [False, True, True]
    assert [effect.action_response is None for effect in rig.provider.told[1:]] == [known is EffectState.STARTED] * 3


async def test_compensation_of_other_participants_action_runs_once(rig: Rig) -> None:
    """S4."""
    async with rig.serving() as caller:
        assert [(await caller.undo(target="other")).response for _ in range(2)] == [VOIDED] * 2
    (told,) = rig.provider.told
    assert told.action is EffectState.STARTED
    assert rig.states() == {"compensation": "done"}


async def test_lookup_seals_action_that_never_started(rig: Rig) -> None:
    """S4."""
    async with rig.serving() as caller:
        assert str(await caller.look_up()) == "NOT_FOUND sealed"
        assert str(await caller.act()) == "FAILED_PRECONDITION sealed"
    assert rig.provider.told == []


async def test_lookup_of_started_action_queries_provider(rig: Rig) -> None:
    """S4: success is recorded; NOT_FOUND is unsealed."""
    rig.provider.before, rig.provider.after = [died()], []
    async with rig.serving() as caller:
        await caller.act()
        assert str(await caller.look_up()) == "NOT_FOUND"
        assert rig.states() == {"action": "started"}
        rig.provider.after = [died()]
        await caller.act(amends_attempt="2")
        assert (await caller.look_up(amends_attempt="2")).response == MADE
        assert rig.states() == {"action": "done"}
        assert (await caller.act(amends_attempt="3")).response == MADE
    assert [effect.action for effect in rig.provider.told] == [None, EffectState.STARTED, None, EffectState.STARTED]


async def test_sealed_lookup_blocks_action(rig: Rig) -> None:
    """S4."""
    never = Rejected("sealed at the provider", code=grpc.StatusCode.NOT_FOUND, sealed=True)
    rig.provider.before = [died(), never]
    async with rig.serving() as caller:
        await caller.act()
        assert str(await caller.look_up()) == "NOT_FOUND sealed"
        assert str(await caller.act(amends_attempt="2")) == "FAILED_PRECONDITION sealed"
    assert rig.states() == {"action": "null"}


async def test_a_lookup_of_a_retriable_step_never_seals(rig: Rig) -> None:
    """S6."""
    rig.provider.before = [died(), Rejected("not there", code=grpc.StatusCode.NOT_FOUND, sealed=True)]
    async with rig.serving(kind="retriable") as caller:
        assert str(await caller.look_up()) == "NOT_FOUND"
        await caller.act()
        assert str(await caller.look_up(amends_attempt="2")) == "NOT_FOUND"
        assert (await caller.act(amends_attempt="2")).response == MADE


async def test_purged_step_is_unknown(rig: Rig) -> None:
    """S4."""
    await rig.purge()
    async with rig.serving() as caller:
        old = {"amends_step_time": "2020-01-01T00:00:00Z"}
        ended = [await caller.act(**old), await caller.undo(**old), await caller.look_up(**old)]
        assert {each.code for each in ended} == {grpc.StatusCode.ABORTED}
    assert rig.provider.told == []
    assert rig.states() == {}
