"""How the room in memory is shared out: how many of the sagas held there have to do with which participant.

Overview. A saga has to do with the participants of its pending calls: under way, waiting for a slot, or to be repeated
later. It counts at each of them from the moment it is in memory, and no participant has more than its share: half of
the room, so that one that is slow, full or hung always leaves the other half to everybody else. A saga that comes to a
participant whose share is used up makes no call: it goes back to the ledger, which knows what it waits for, and from
there it is claimed, in its turn, when there is room. New sagas that would begin at such a participant wait in the
ledger from the start, and nobody waits behind them.

Pace. A participant that has left ten attempts in a row unanswered (it is down, hung or unreachable) gets only a few
until it answers again; thousands that all try and fail cost everybody's time, and what they learn a few learn too. Each
answer then lets one more in, so that one that has just come back isn't overrun.

A saga that waits for its next attempt leaves memory at once where others wait for its room, so that they take turns.

Where one saga in memory counts: the participants that its pending calls go to. See `engine.shares`.

What the ledger is told that a saga waits for is its one participant. Where it has several it waits for none of them
alone, and goes on with those that have room. If none has it waits for the first, so that it comes back in its turn: it
would be taken up, find no room anywhere and go back again and again, and thousands of these keep everybody waiting.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from amends_coordinator.core.model.states import PENDING, Outcome
from amends_coordinator.definitions.errors import PayloadError
from amends_coordinator.ports.ledger import Room
from amends_coordinator.ports.participants import FULL

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from amends_coordinator.core.model.answer import Answer

UNANSWERED_IN_A_ROW = 10
"""So many attempts without any answer say that a participant is not there; fewer may be chance."""

PROBING = 16
"""How many sagas go on trying while a participant is not there."""

ROOM_WORTH_A_PASS = 0.1
"""The part of a share that has to be free before sagas are claimed early: a claim costs a transaction."""

_NO_ANSWER = frozenset({"", "DEADLINE_EXCEEDED", "UNAVAILABLE"})


@dataclass(slots=True)
class Share:
    """One participant's part.

    `held`: sagas in memory that count. `unanswered`: attempts in a row that nobody answered. `pace`: how many it may
    have until it is trusted again; 0: as many as everybody. `behind`: sagas may wait for it in the ledger.
    """

    held: int = 0
    unanswered: int = 0
    pace: int = 0
    behind: bool = False

    @property
    def is_blank(self) -> bool:
        """Whether there is nothing to remember."""
        return not (self.held or self.unanswered or self.pace or self.behind)


class Shares:
    """The shares of all participants, by name.

    Args:
        most: the share of one participant.
        room_made: called when sagas that wait for one in the ledger can be claimed, and it is worth it.
    """

    def __init__(self, most: int, *, room_made: Callable[[], None]) -> None:
        self._most = most
        self._room_made = room_made
        self._shares: dict[str, Share] = {}
        self._marks = 0

    def enter(self, name: str) -> bool:
        """Count a saga at a participant, if there is room for it."""
        share = self._shares.get(name)
        if share is None:
            share = self._shares[name] = Share()
        if share.held >= self._limit(share):
            share.behind = True
            self._marks += 1
            return False
        share.held += 1
        return True

    def leave(self, name: str) -> None:
        """Count it there no longer."""
        share = self._shares[name]
        share.held -= 1
        if not share.behind:
            if not share.held and share.is_blank:
                del self._shares[name]
        elif not share.unanswered:
            limit = self._limit(share)
            if limit - share.held >= max(1, int(limit * ROOM_WORTH_A_PASS)):
                self._room_made()

    def is_behind(self, name: str) -> bool:
        """Whether sagas may wait in the ledger for this participant."""
        share = self._shares.get(name)
        return share is not None and (share.behind or share.held > self._limit(share))

    def leave_waiting(self, names: Iterable[str]) -> None:
        """Tell that a saga was just written that waits in the ledger for these participants."""
        self._marks += 1
        for name in names:
            self._shares.setdefault(name, Share()).behind = True

    def heard(self, name: str, answer: Answer) -> None:
        """Tell how an attempt at a participant ended."""
        if answer.outcome is not Outcome.SUCCEEDED and not _is_answer(answer):
            if answer.reason != FULL:
                self._unanswered(name)
            return
        share = self._shares.get(name)
        if share is None or not (share.unanswered or share.pace):
            return
        share.unanswered = 0
        if share.pace:
            share.pace = share.pace + 1 if share.pace < self._most else 0

    def _unanswered(self, name: str) -> None:
        share = self._shares.setdefault(name, Share())
        share.unanswered += 1
        if share.unanswered >= UNANSWERED_IN_A_ROW:
            share.pace = min(PROBING, self._most)

    def _limit(self, share: Share) -> int:
        return share.pace or self._most

    def room(self, *, is_served: Callable[[str], bool]) -> ClaimRoom:
        """How many sagas may be claimed just now because of what they wait for.

        Args:
            is_served: whether one participant serves a service, so that those that had nobody to call, or did not know
                whom, need not go slowly.
        """
        for name, share in self._shares.items():
            if share.unanswered and is_served(name):
                share.unanswered = share.pace = 0
        left = {name: max(0, self._limit(share) - share.held) for name, share in self._shares.items()}
        return ClaimRoom(Room(each=self._most, left=left), self._marks)

    def claimed(self, room: ClaimRoom, taken: dict[str, int], *, all_that_fit: bool) -> None:
        """Tell what a claim has found: of which participants' sagas none is left, and of which there may be more.

        Args:
            room: what the claim was given.
            taken: how many it took, by participant.
            all_that_fit: whether it took everything that there was room for.
        """
        for name, count in taken.items():
            if count >= room.room.left.get(name, room.room.each):
                self._shares.setdefault(name, Share()).behind = True
        if not all_that_fit or room.marks != self._marks:
            return
        for name, share in tuple(self._shares.items()):
            left = room.room.left.get(name, room.room.each)
            if share.behind and taken.get(name, 0) < left:
                share.behind = False
                if share.is_blank:
                    del self._shares[name]


@dataclass(frozen=True, slots=True)
class ClaimRoom:
    """The room that a claim is given, and by which to know whether sagas were left waiting since."""

    room: Room
    marks: int


def _is_answer(answer: Answer) -> bool:
    """Whether a participant answered at all, whatever it said."""
    if answer.outcome is Outcome.NOT_SENT:
        return bool(answer.status_code)
    return answer.outcome is not Outcome.UNKNOWN or answer.status_code not in _NO_ANSWER


if TYPE_CHECKING:
    from collections.abc import Sequence

    from amends_coordinator.core.model.answer import Answer
    from amends_coordinator.core.model.plan import StepPlan
    from amends_coordinator.core.model.saga import Saga
    from amends_coordinator.definitions.compiled import CompiledDefinition
    from amends_coordinator.ports.participants import Directory


class Standing:
    """Where one saga in memory counts.

    Args:
        shares: the shares of all.
    """

    __slots__ = ("_entered", "_shares", "names", "turned_away")

    def __init__(self, shares: Shares) -> None:
        self._shares = shares
        self._entered: tuple[str, ...] = ()
        self.names: tuple[str, ...] = ()
        """The participants that it has to do with."""
        self.turned_away: tuple[str, ...] = ()
        """Those of them whose share was used up when it came."""

    def move(self, names: tuple[str, ...]) -> None:
        """Have it count where it stands now. Where it stood already it keeps its place."""
        if names == self.names:
            return
        before = self._entered
        for name in before:
            if name not in names:
                self._shares.leave(name)
        entered: list[str] = []
        turned_away: list[str] = []
        for name in names:
            (entered if name in before or self._shares.enter(name) else turned_away).append(name)
        self.names, self._entered, self.turned_away = names, tuple(entered), tuple(turned_away)

    def admits(self, name: str) -> bool:
        """Whether the saga may call this participant: it has its place there, or gets it now."""
        if name not in self.turned_away:
            return True
        if not self._shares.enter(name):
            return False
        self._entered += (name,)
        self.turned_away = tuple(each for each in self.turned_away if each != name)
        return True

    @property
    def is_in_the_way(self) -> bool:
        """Whether others wait for the room that it takes while it waits itself."""
        return any(self._shares.is_behind(name) for name in self.names)

    def waits_for(self, names: tuple[str, ...]) -> str:
        """What the ledger is told that it waits for, when it has to do with these."""
        return names[0] if len(names) == 1 or (names and all(map(self._is_crowded, names))) else ""

    def heard(self, name: str, answer: Answer) -> None:
        """Tell how an attempt of the saga at a participant ended."""
        self._shares.heard(name, answer)

    def leave(self) -> None:
        """The saga leaves memory. Safe to repeat."""
        self.move(())

    def _is_crowded(self, name: str) -> bool:
        """Whether it may make no call there just now, or others wait there for its place."""
        return name in self.turned_away or self._shares.is_behind(name)


def participants_of(saga: Saga, definition: CompiledDefinition, directory: Directory) -> tuple[str, ...]:
    """The participants of a saga's pending calls; of one that has not begun, those that it begins with. Where none is
    chosen, because none serves the method or several do, the service stands for it.
    """
    if saga.begun:
        return places_of(saga)
    places = [_place_to_be(saga, step, definition, directory) for step in saga.plan.first_steps]
    return tuple(dict.fromkeys(places))


def places_of(saga: Saga) -> tuple[str, ...]:
    """The participants of the pending calls of a saga that has begun. Asked at every decision."""
    places = [each.participant or _service(each.method) for each in saga.intents if each.state is PENDING]
    return tuple(dict.fromkeys(places) if len(places) > 1 else places)


def place_of(participant: str, method: str) -> str:
    """Where a call counts: at its participant, or at the service if it has none."""
    return participant or _service(method)


def _place_to_be(saga: Saga, step: StepPlan, definition: CompiledDefinition, directory: Directory) -> str:
    service = _service(step.action.method)
    try:
        named = definition.participant(saga, step.name)
    except PayloadError:
        named = ""  # the input was damaged: whoever drives the saga finds that out, and tells
    return named or _only(directory.serving(service)) or service


def _service(method: str) -> str:
    return method.partition("/")[0]


def _only(names: Sequence[str]) -> str:
    return names[0] if len(names) == 1 else ""
