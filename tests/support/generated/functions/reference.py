"""Evaluates a program in plain Python: once, in order, and without the SDK."""

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple

from tests.support.generated.functions import syntax
from tests.support.generated.functions.syntax import Call, Child, mix


class Expected(NamedTuple):
    """A step that takes effect if the saga gets that far.

    Attributes:
        value: The value in its request.
        after: The steps that precede it.
        slept_s: How long the function has waited before it.
        after_undo_of: The steps of the savepoints that are undone before it.
    """

    statement: Call | Child
    value: int
    after: frozenset[str]
    slept_s: float
    after_undo_of: frozenset[str]


@dataclass
class _Path:
    value: int
    done: frozenset[str] = frozenset()
    slept_s: float = 0
    statuses: frozenset[str] = frozenset({""})
    undone: frozenset[str] = frozenset()


class _RejectedError(Exception):
    """Its arguments are the possible reasons. It has none if the saga never started a child that comes next."""


class _DeclinedError(_RejectedError):
    """A tried step's rejection, which nothing has followed. Past the point of no return, it must fail no run."""


class _GroupError(_RejectedError):
    """The exception group of a `TaskGroup`. A `Gather` collects only the failure of a single step."""


class _RolledBackError(Exception):
    """The function has called `roll_back`, which nothing catches."""


class Reference:
    """What a program does if nothing stops it.

    Args:
        program: The program, or with `Program.parent` the declared saga that calls it.
        value: The first value.
        children: The output or the failure's reason of each child, by step. The oracle judges children separately.
        record: What the operator has done.
        rejected: The steps that the ledger shows as rejected. This counts only for those that use up their retries,
            and for those that the function cancels.

    Attributes:
        steps: The `Expected` steps by name.
        required: The steps that must take effect before the function returns or rejects.
        output: What it returns, or None.
        reasons: Why it may reject. Parallel branches can give several.
        failing: The steps that use up their retries.
        failed: The steps that fail, and may first take effect.
        calls: Every `Call` by name, with or without an effect.
        series: For each step of a `Series`, all its steps.
        discarded: For each step of an undone `Savepoint`, all the steps of the innermost such block.
        stamps: How long the function has waited before each "stamp" step.
        statuses: Its last status. Parallel branches can give several.
        cancellable: The steps that run beside a listener for a cancellation.
        run_errors: Why a run may fail.
        faults: The codes of the `Mistake` statements that it reaches.
    """

    def __init__(self, program, value, children, record, rejected):
        self._rejected = rejected
        self._withdrawn = set()
        self._children = children
        self._skipped = record.skipped
        self._supplied = record.supplied
        self.steps = {}
        self.failing = set()
        self.failed = set()
        self.calls = {}
        self.series = {}
        self.discarded = {}
        self.stamps = {}
        self.cancellable = set()
        self.run_errors = set()
        self.faults = set()
        self.output = None
        self.reasons = ()

        path = _Path(value)
        try:
            self._block(_body_of(program), path, "")
            self.output = path.value
        except _RolledBackError:
            self.reasons = (syntax.RETURNED,)
        except _RejectedError as rejection:
            self.reasons = rejection.args
            is_final = self._is_past_point_of_no_return(path)
            if (is_final or "RESOLVED_DID_NOT_HAPPEN" in self.reasons) and not isinstance(rejection, _DeclinedError):
                self.run_errors.add("FUNCTION_RAISED")  # It cannot roll back past its point of no return.

        self.required = path.done
        self.statuses = path.statuses

    def _is_past_point_of_no_return(self, path):
        return any(self.steps[name].statement.form in ("pivot", "retriable") for name in path.done)

    def _block(self, body, path, suffix):
        for statement in body:
            getattr(self, f"_evaluate_{type(statement).__name__.lower()}")(statement, path, suffix)

    def _evaluate_block(self, block, path, suffix):
        self._block(block.body, path, suffix)

    def _evaluate_call(self, call, path, suffix):
        self._call(call, path, call.name(suffix))

    def _call(self, call, path, name):
        self.calls[name] = call
        if call.flaw in syntax.FAILING:
            self.failing.add(name)
        if call.edit:
            self.run_errors.add("HISTORY_MISMATCH")
        if call.form == "stamp":
            self.stamps[name] = path.slept_s
            path.statuses = frozenset({"Result" if syntax.has_typed_status(name) else name})

        if name in self._supplied:
            path.value = syntax.OPERATOR_OUTPUT
            return
        if name in self._skipped and call.form == "on_compensated":
            return

        expected = Expected(call, path.value, path.done, path.slept_s, path.undone)
        if failure := self._failure_of(call, name):
            if call.form in (*syntax.UNDOABLE_TRIES, *syntax.MAILS) and not call.is_rejected:
                self.steps[name] = expected
                self.failed.add(name)
            raise failure

        if call.form not in syntax.READS:
            self.steps[name] = expected
            path.done |= {name}
        if call.form != "on_compensated":
            path.value = mix(name, path.value)

    def _failure_of(self, call, name):
        if name in self._skipped:
            return _RejectedError("RESOLVED_DID_NOT_HAPPEN", "RESOLVED_UNDONE_BY_HAND")
        if call.is_rejected and call.form in syntax.TRIES and name not in self.failing:
            return _DeclinedError("SCRIPTED")
        if call.is_rejected or name in self._withdrawn or (name in self.failing and name in self._rejected):
            return _RejectedError("SCRIPTED")
        return None

    def _evaluate_series(self, series, path, suffix):
        done = set()
        steps = series.by_name(suffix)
        for name, step in steps.items():
            self.series[name] = steps
            if series.cancels and name in self._rejected and name not in self._children:
                self._withdrawn.add(name)

            branch = replace(path) if series.overlaps else path
            with suppress(_RejectedError):
                if isinstance(step, Child):
                    self._evaluate_child(step, branch, suffix)
                else:
                    self._call(step, branch, name)

            if isinstance(step, Child) and name not in {*self._children, *self._withdrawn}:
                raise _RejectedError
            done |= branch.done

        path.done |= done
        self._block(series.body, path, suffix)

    def _evaluate_savepoint(self, savepoint, path, suffix):
        earlier = set(self.steps)
        is_undone = savepoint.cancel_after_s is not None
        if is_undone:
            with suppress(_RejectedError):
                self._block(savepoint.body, replace(path), suffix)
            path.slept_s += savepoint.cancel_after_s
        else:
            first_value = path.value
            try:
                self._block(savepoint.body, path, suffix)
            except _RejectedError as rejection:
                if not rejection.args:
                    raise
                path.value = mix(first_value, "undone")
                is_undone = True

        names = {name for name in self.steps.keys() - earlier if self.steps[name].statement.form not in syntax.MAILS}
        if is_undone:
            self._discard(names, path)
        self._block(savepoint.later, path, suffix)
        if savepoint.compensations:
            self._discard(names, path)

    def _discard(self, names, path):
        path.undone |= names
        for name in names:
            self.discarded.setdefault(name, names)

    def _evaluate_child(self, child, path, suffix):
        name = child.name(suffix)
        self.steps[name] = Expected(child, path.value, path.done, path.slept_s, path.undone)
        if name in self._supplied:
            path.value = syntax.OPERATOR_OUTPUT
            return

        if name not in self._children:
            raise _RejectedError
        if child.form != "detached":
            if isinstance(self._children[name], str):
                raise _RejectedError(self._children[name])
            path.value = self._children[name]
        path.done |= {name}

    def _evaluate_sleep(self, sleep, path, _suffix):
        path.slept_s += sleep.seconds

    def _evaluate_receive(self, receive, path, suffix):
        path.slept_s += receive.delay_s
        for number in range(receive.count):
            path.value = mix(path.value, mix(receive.name(suffix), 0 if receive.has_ids else number))

    def _evaluate_expire(self, expire, path, _suffix):
        path.slept_s += expire.seconds
        if expire.on_timeout == "fail":
            raise _RejectedError("SIGNAL_TIMED_OUT")

    def _evaluate_loop(self, loop, path, suffix):
        for number in range(loop.count):
            if number == 0 or path.value % 4:
                self._block(loop.body, path, f"{suffix}_{number}")

    def _evaluate_if(self, branch, path, suffix):
        self._block((branch.even, branch.odd)[path.value % 2], path, suffix)

    def _evaluate_try(self, attempt, path, suffix):
        try:
            self._block(attempt.body, path, suffix)
        except _RejectedError as rejection:
            if not rejection.args:
                raise
            path.value = mix(path.value, "caught")
            try:
                self._block(attempt.handler, path, suffix)
            except _DeclinedError as decline:
                raise (_RejectedError(*decline.args) if attempt.cleanup else decline) from None
        finally:
            self._block(attempt.cleanup, path, suffix)

    def _evaluate_gather(self, gather, path, suffix):
        forks = [replace(path) for _ in gather.branches]
        rejections = []
        is_group = gather.style == "group"
        for branch, fork in zip(gather.branches, forks, strict=True):
            try:
                self._block(branch.body, fork, suffix)
            except _RejectedError as rejection:
                rejections.append(rejection.args)
                is_group |= isinstance(rejection, _GroupError)

        if rejections and (is_group or gather.style != "collect"):
            error = _GroupError if is_group else _RejectedError
            raise error(*(reason for reasons in rejections for reason in reasons))
        if not all(rejections):
            raise _RejectedError

        path.value = mix(*(fork.value for fork in forks))
        path.statuses = frozenset(status for fork in forks for status in fork.statuses)
        for fork in forks:
            path.done |= fork.done
            path.undone |= fork.undone
            path.slept_s = max(path.slept_s, fork.slept_s)

    def _evaluate_cancellable(self, cancellable, path, suffix):
        earlier = set(self.steps)
        self._block(cancellable.body, path, suffix)
        if not cancellable.past_pivot:
            self.cancellable |= self.steps.keys() - earlier

    def _evaluate_reject(self, _reject, _path, _suffix):
        raise _RejectedError("GIVEN_UP")

    def _evaluate_rollback(self, roll_back, path, _suffix):
        if not self._is_past_point_of_no_return(path):
            raise _RejectedError(syntax.RETURNED)
        if roll_back.forgets:
            self.run_errors.add("FUNCTION_RAISED")
        raise _RolledBackError

    def _evaluate_bug(self, _bug, _path, _suffix):
        self.run_errors.add("FUNCTION_RAISED")

    def _evaluate_mistake(self, mistake, path, suffix):
        self.faults.add(mistake.code)
        self.run_errors.add("FUNCTION_FAULT")
        self._block(mistake.corrected(), path, suffix)


def _body_of(program):
    if not program.parent:
        return (Call(syntax.NOTICE, "on_compensated"),) * (program.definition in syntax.NOTIFYING) + program.body

    inner, last = ("pivot", "retriable") if program.parent == "pivot" else ("call", "pivot")
    return (
        Call("first", "call"),
        Child("inner", inner, replace(program, parent="")),
        Call("last", last, is_rejected=program.parent == "declined"),
    )
