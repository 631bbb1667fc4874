"""Generates programs for one session from a seed, and runs them beside a plain model of transactions.

A program writes to two databases, flushes, publishes and nests savepoints. Its listeners do the same, or refuse a
commit. The model is a stack of lists, with one list for the transaction and one for each open savepoint.
"""

import random
from contextlib import suppress
from dataclasses import dataclass
from itertools import count

from google.protobuf.wrappers_pb2 import StringValue
from sqlalchemy import Column, ForeignKey, Integer, Text, event, insert
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import DeclarativeBase

from amends import outbox


class Main(DeclarativeBase):
    """The tables in the outbox's database."""


class Second(DeclarativeBase):
    """The tables of the second bind."""


class Order(Main):
    __tablename__ = "program_order"
    id = Column(Integer, primary_key=True)
    name = Column(Text, nullable=False)


class Note(Second):
    """The commit of a note with a missing parent fails."""

    __tablename__ = "program_note"
    id = Column(Integer, primary_key=True)
    name = Column(Text, nullable=False)
    parent = Column(ForeignKey("program_note.id", deferrable=True, initially="DEFERRED"))


class RefusedError(Exception):
    """A listener refuses a commit, or a program leaves a savepoint."""


@dataclass(frozen=True)
class Savepoint:
    actions: list
    ending: str


@dataclass(frozen=True)
class Listener:
    """Runs its actions once. With `waits`, it ignores the events before the program's commit."""

    event: str
    target: str
    waits: bool
    actions: list


@dataclass(frozen=True)
class Transaction:
    listeners: list
    actions: list
    ending: str
    actions_after_refusal: list


IN_FLUSH = ("publish a", "publish b", "publish c", "start saga", "execute")
ANYWHERE = (*IN_FLUSH, "add", "add", "add note", "flush")
SAVEPOINT_ENDINGS = ("release", "release", "release", "rollback", "raise", "flush fails", "release fails")
ENDINGS = ("commit", "commit", "commit", "refused", "open savepoint", "second bind fails", "rollback", "close")
EVENTS = ("before_commit", "before_commit", "before_commit", "before_flush", "after_flush", "after_flush_postexec")
TARGETS = ("class", "session", "session, after the actions")


def generate(seed, endings=ENDINGS, targets=TARGETS):
    """Return the transactions that one session runs."""
    rng = random.Random(seed)
    return [
        Transaction(
            listeners=[_listener(rng, targets) for _ in range(rng.randint(0, 3))],
            actions=_actions(rng, depth=2),
            ending=rng.choice(endings),
            actions_after_refusal=_actions(rng, depth=1),
        )
        for _ in range(2)
    ]


def adds_late_listener(transaction, *, has_begun):
    """Whether the session gets a `before_commit` listener during the transaction, which a barrier begins early."""
    targets = [listener.target for listener in transaction.listeners if listener.event == "before_commit"]
    return transaction.ending == "refused" or "session, after the actions" in targets or (has_begun and bool(targets))


def _actions(rng, depth):
    return [
        Savepoint(_actions(rng, depth - 1), rng.choice(SAVEPOINT_ENDINGS))
        if depth and rng.random() < 0.3
        else rng.choice(ANYWHERE)
        for _ in range(rng.randint(0, 4))
    ]


def _listener(rng, targets):
    name = rng.choice(EVENTS)
    if name == "before_commit":
        actions = _actions(rng, depth=2)
    else:
        actions = rng.choices(IN_FLUSH if name == "after_flush" else (*IN_FLUSH, "add"), k=rng.randint(1, 3))
    return Listener(name, rng.choice(targets), waits=rng.random() < 0.7, actions=actions)


class Run:
    """Runs transactions on a session. `committed` holds the kind and name of all that the model expects to be stored.

    Args:
        session: A session whose class no other test uses.
        in_barrier: Whether the session is a barrier's. Its block publishes without `session=`.
    """

    def __init__(self, session, *, in_barrier=False):
        self.session = session
        self.committed = []
        self.stack = [[]]
        self.is_committing = False
        self._in_barrier = in_barrier
        self._numbers = count()
        self._waiting = []

    def begin(self, transaction):
        """Run a transaction up to its ending."""
        self.stack = [[]]
        self.is_committing = False
        self._waiting = list(transaction.listeners)

        self._listen(transaction, "class", "session")
        self.perform(transaction.actions)
        self._listen(transaction, "session, after the actions")

    def end(self, transaction):
        """End a transaction. After a refused commit, the caller runs more actions and calls `commit`."""
        session = self.session
        match transaction.ending:
            case "commit":
                self.commit()
            case "open savepoint":
                session.begin_nested()
                self.commit(session.get_transaction())
            case "refused":
                event.listen(session, "before_commit", self._refuse)
                _expect(RefusedError, self.commit)
                event.remove(session, "before_commit", self._refuse)
            case "second bind fails":
                self._perform("publish a")  # Without an event, SQLAlchemy may commit either bind first.
                session.add(Note(name="orphan", parent=-1))
                _expect(IntegrityError, self.commit)
                session.rollback()
            case "rollback":
                session.rollback()
            case "close":
                session.close()

    def commit(self, transaction=None):
        self.is_committing = True
        (transaction or self.session).commit()
        self.committed += self.stack.pop()

    def perform(self, actions):
        for action in actions:
            if isinstance(action, Savepoint):
                self._nest(action)
            else:
                self._perform(action)

    def _perform(self, action):
        name = str(next(self._numbers))
        session = None if self._in_barrier and not self.is_committing else self.session
        match action.split():
            case ["publish", key]:
                event_id = outbox.publish("orders", key, b"", content_type="text/plain", session=session)
                self.stack[-1].append(("event", event_id))
            case ["start", "saga"]:
                outbox.start_saga("checkout", StringValue(), saga_id=name, session=session)
                self.stack[-1].append(("event", name))
            case ["execute"]:
                self.session.execute(insert(Order).values(name=name))
                self.stack[-1].append(("order", name))
            case ["add"]:
                self.session.add(Order(name=name))
                self.stack[-1].append(("order", name))
            case ["add", "note"]:
                self.session.add(Note(name=name))
                self.stack[-1].append(("note", name))
            case ["flush"]:
                self.session.flush()

    def _nest(self, savepoint):
        # SQLAlchemy flushes once before a savepoint. An object that a listener adds then would be flushed inside it.
        while self.session.new:
            self.session.flush()

        nested = self.session.begin_nested()
        self.stack.append([])
        with suppress(IntegrityError, RefusedError), nested:
            self.perform(savepoint.actions)
            if savepoint.ending == "rollback":
                nested.rollback()
            if savepoint.ending == "raise":
                raise RefusedError
            if savepoint.ending.endswith("fails"):
                self._fail(savepoint.ending)

        inside = self.stack.pop()
        if savepoint.ending == "release":
            self.stack[-1] += inside

    def _fail(self, ending):
        self.session.add(Order(name=None))
        if ending == "flush fails":
            self.session.flush()

    def _listen(self, transaction, *targets):
        for listener in transaction.listeners:
            if listener.target in targets:
                target = type(self.session) if listener.target == "class" else self.session
                event.listen(target, listener.event, lambda *_, listener=listener: self._fire(listener))

    def _fire(self, listener):
        is_waiting = any(each is listener for each in self._waiting)
        if not is_waiting or (listener.waits and not self.is_committing):
            return
        if listener.event == "before_commit" and any(row.name is None for row in self.session.new):
            return  # The savepoint's release is about to fail, and so would this listener's flush.
        self._waiting = [each for each in self._waiting if each is not listener]
        self.perform(listener.actions)

    def _refuse(self, session):
        if not session.in_nested_transaction():
            raise RefusedError


def _expect(error, function):
    try:
        function()
    except error:
        return
    raise AssertionError(f"expected {error.__name__}")
