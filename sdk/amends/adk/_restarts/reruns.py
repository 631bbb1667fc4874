"""Judges a turn that runs although it may repeat a finished one.

Each turn under a custom agent records facts: digests of what code gave its models (inputs, prompts, tool results, own
steps) and of what the models answered. A rerun is a new turn if its first fact that no finished turn has came from
code, or if a model was allowed to add a step. Each step is judged before it is sent, so no crash can hide that.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from amends.adk._records.history import text_of
from amends.adk._records.keys import CHOSE_AGAIN, FACTS, REPEATED
from amends.adk._records.steps import call_of, digest

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from google.adk.events import Event

# The prefixes of facts. Each has two characters.
CODE = "c:"
MODEL = "m:"
STEP_NAME = "s:"
PROGRESS = "p:"

_JUDGED = "judged"
"""A fact about a rerun itself: it began when no turn was unfinished."""
_REUSED = "reused"
"""A fact about a rerun itself: it reused a step or an answer."""
ADVICE = (
    'use SagaSequence(resume="rerun"), and either start from the top '
    "or yield an agent_state after each turn and continue from it"
)
MAY_BE_DUE = f"took a request for a finished turn's, but it may be due: {ADVICE}"
SAME_ITEMS = (
    "start from the top with the same requests in the same order, "
    "or yield an agent_state after each turn and continue from it"
)


def fact(source: str, *parts: str) -> str:
    return source + digest(*parts)[:12]


@dataclass(slots=True)
class Rerun:
    agent: str
    parent: str
    reusable: list[str]
    """The steps of the finished turns that it has not reused."""
    is_declared: bool = False
    """Whether `resume="rerun"` says that it repeats a turn, whatever its prompt is."""
    answered: set[int] = field(default_factory=set[int])
    """The numbers of the earlier calls whose answers it has reused."""


class Reruns:
    """The facts of the turns under custom agents, and the reruns in progress. Each is keyed by its agent's name.

    Attributes:
        left: How many more turns of an agent may repeat a finished one.
        progress: The state changes of an earlier run that are the only sign that an agent's turn is new.
        interrupted: The agents whose judged rerun an earlier run left unfinished.
        reused: The agents whose reruns have reused the result of a stage or a repeatable tool.
        equal_work: The agents that have run equal requests in two turns.
        chose_again: An agent whose model has given another answer to the same input, which its parent may act on.
        reordered: The agents whose new turn has only done the work of a turn that was skipped unchecked.
        plain_calls: The agent and id of each tool call whose result comes from code, not from an effect or a model.
    """

    def __init__(self) -> None:
        self.active: dict[str, Rerun] = {}
        self.left: Counter[str] = Counter()
        self.progress: dict[str, list[str]] = {}
        self.interrupted: set[str] = set()
        self.reused: set[str] = set()
        self.equal_work: set[str] = set()
        self.chose_again = ""
        self.reordered: set[str] = set()
        self.plain_calls: set[tuple[str, str | None]] = set()
        self._finished: defaultdict[str, dict[str, None]] = defaultdict(dict)
        self._current: defaultdict[str, list[str]] = defaultdict(list)
        self._unrecorded: defaultdict[str, list[str]] = defaultdict(list)
        self._earlier: defaultdict[str, set[str]] = defaultdict(set)
        """The facts that led to a text in earlier runs, even in an unfinished turn."""
        self._answers: defaultdict[str, set[str]] = defaultdict(set)
        """The texts of each agent in earlier runs."""
        self._trusted: dict[str, str] = {}
        """The entries of `progress` that have let a turn add a step, with its agent."""
        self._unchecked: dict[str, set[str]] = {}
        """The work of the finished turns of each agent that has skipped one unchecked."""
        self._is_choice_recorded = False
        self._continuing: set[str] = set()
        """The custom agents that have begun a new turn in place of a finished one."""
        self._reusing: set[str] = set()
        """The custom agents whose reruns have reused a repeatable step or an answer."""

    def load(self, event: Event) -> None:
        """Read an event of an earlier run."""
        metadata = event.custom_metadata or {}
        for name, facts in metadata.get(FACTS, {}).items():
            self._current[name] += facts
            self._trusted |= {fact: name for fact in facts if fact.startswith(PROGRESS)}
        text = text_of(event)
        if text and not event.get_function_calls():
            self._answers[event.author].add(text)
            for name, facts in self._current.items():
                self._earlier[name].update(facts)
        self.chose_again = metadata.get(CHOSE_AGAIN, self.chose_again)
        if event.actions.end_of_agent:
            self._end(event)
        self.interrupted = {name for name, facts in self._current.items() if _JUDGED in facts}

    def forget(self, agent: str) -> None:
        """Drop an agent's turns, because an agent above it has recorded its position."""
        for by_agent in (self._finished, self._current, self._unrecorded, self._answers, self.active, self.left):
            by_agent.pop(agent, None)
        self._unchecked.pop(agent, None)
        for agents in (self.reused, self.equal_work, self.reordered):
            agents.discard(agent)

    def add(self, agents: Iterable[str], *facts: str) -> None:
        for name in agents:
            unseen = [fact for fact in dict.fromkeys(facts) if fact not in self._current[name]]
            self._current[name] += unseen
            self._unrecorded[name] += unseen

    def record(self, event: Event, agents: Iterable[str]) -> None:
        """Store the new facts of the turns around an event, and whether it ends a turn that only repeated another."""
        metadata = dict[str, object]()
        name = event.author
        new_facts = {agent: facts for agent in agents if (facts := self._unrecorded.pop(agent, None))}
        if new_facts:
            metadata[FACTS] = new_facts
        ended_rerun = self.active.pop(name, None) if event.actions.end_of_agent else None
        if ended_rerun and self.is_judged(ended_rerun):
            if self.is_new(ended_rerun):
                self.left[name] = 0
            else:
                metadata[REPEATED] = True
                if self._first_change(name) == MODEL and not self.has_steps(name):  # It may choose with a plain tool.
                    self.chose_again = name
        if self.chose_again and not self._is_choice_recorded:
            metadata[CHOSE_AGAIN] = self.chose_again
            self._is_choice_recorded = True
        if metadata:
            event.custom_metadata = {**(event.custom_metadata or {}), **metadata}
        if event.actions.end_of_agent:
            work = _work(self._current[name])
            if work and work <= self._unchecked.get(name, set()):
                self.reordered.add(name)
            self._end(event)

    def _end(self, event: Event) -> None:
        facts = self._current.pop(event.author, [])
        finished = self._finished[event.author]
        self.progress.pop(event.author, None)
        if REPEATED not in (event.custom_metadata or {}):
            new_work = _work(fact for fact in facts if fact not in finished)
            if new_work & _work(finished):
                self.equal_work.add(event.author)
            finished |= dict.fromkeys(facts)

    def note_answer(self, agents: Iterable[str], agent: str, text: str) -> None:
        """Note a model's text that code may act on. `agents` are the turns around it."""
        new_facts = (fact for name in agents for fact in self._current[name] if fact not in self._earlier[name])
        is_asked_again = not self._continuing and not any(fact.startswith(CODE) for fact in new_facts)
        if is_asked_again and self._answers[agent] and text not in self._answers[agent]:
            self.chose_again = agent

    def check_progress(self, parent: str, changes: Iterable[tuple[str, str]]) -> str:
        """Return a reason if a custom agent repeats a state change that was taken for a sign of its progress."""
        for key, value in changes:
            if agent := self._trusted.get(fact(PROGRESS, parent, key, value)):
                return _reason(Rerun(agent, parent, reusable=[]), "has added a step")
        return ""

    def begin(self, agent: str, parent: str, *, is_unfinished: bool, is_declared: bool) -> None:
        """Start a rerun. One that continues an ordinary unfinished turn is not judged, and repeats no turn."""
        rerun = Rerun(agent, parent, self.finished_steps(agent), is_declared)
        self.active[agent] = rerun
        if not is_unfinished:
            self.add([agent], _JUDGED)
        # Every rerun leaves a key in `left`, because callers test whether it is empty.
        self.left[agent] -= 1 if self.is_judged(rerun) else 0
        if _REUSED in self._current[agent]:
            self._reusing.add(parent)

    def cancel(self, agent: str) -> None:
        """Drop a turn that has had no event."""
        self.active.pop(agent, None)
        unrecorded = self._unrecorded.pop(agent, [])
        self._current[agent] = [fact for fact in self._current[agent] if fact not in unrecorded]

    def around(self, agents: Iterable[str]) -> list[Rerun]:
        return [self.active[name] for name in agents if name in self.active]

    def finished_steps(self, agent: str) -> list[str]:
        return [fact.removeprefix(STEP_NAME) for fact in self._finished[agent] if fact.startswith(STEP_NAME)]

    def has_steps(self, agent: str) -> bool:
        return any(fact.startswith(STEP_NAME) for fact in (*self._finished[agent], *self._current[agent]))

    def is_judged(self, rerun: Rerun) -> bool:
        return _JUDGED in self._current[rerun.agent]

    def is_interrupted(self, agent: str) -> bool:
        """Return whether the unfinished turn of an agent that starts now is a judged rerun."""
        return _JUDGED in self._current[agent]

    def _first_change(self, agent: str) -> str:
        """Return the source of the first difference from the finished turns. Earlier releases recorded no facts."""
        known = self._finished[agent]
        prefixes = (fact[:2] for fact in self._current[agent] if known and fact not in known)
        return next((prefix for prefix in prefixes if prefix in (CODE, MODEL)), "")

    def is_new(self, rerun: Rerun) -> bool:
        """Return whether a rerun is a new turn. Once one is, so is each later rerun under the same parent."""
        change = self._first_change(rerun.agent)
        known = self._finished[rerun.agent]
        has_new_step = any(fact.startswith(STEP_NAME) and fact not in known for fact in self._current[rerun.agent])
        has_diverged = change == CODE or (change == MODEL and has_new_step)
        if has_diverged and not (self.chose_again or rerun.is_declared):
            self._continuing.add(rerun.parent)
        return rerun.parent in self._continuing

    def reusable(self, agents: Iterable[str]) -> list[str]:
        """Return the steps that stand for an equal repeatable request, unless the turn is known to be new."""
        reruns = (rerun for rerun in self.around(agents) if not (self.is_judged(rerun) and self.is_new(rerun)))
        return [name for rerun in reruns for name in rerun.reusable]

    def reuse(self, agents: Iterable[str], step: str, *, may_be_due: bool) -> str:
        """Note a reused step. Return a reason to roll back if an unfinished turn may need that effect again."""
        for rerun in self.around(agents):
            if step not in rerun.reusable:
                continue
            if may_be_due and not self.is_judged(rerun):
                return _reason(rerun, f"repeats the request of step {step}")
            rerun.reusable.remove(step)
            self.reused.add(rerun.agent)
            self.note_reuse(rerun)
        return ""

    def check_approved(self, agents: Iterable[str], step: str) -> str:
        """Return a reason if an approved tool of an unfinished turn repeats a finished one. It would ask forever."""
        for rerun in self.around(agents):
            if step in rerun.reusable and not self.is_judged(rerun):
                return _reason(rerun, f"uses an approval to repeat step {step}")
        return ""

    def skip_unchecked(self, agent: str) -> None:
        """Note that a turn is skipped although code could have given it another item."""
        self._unchecked.setdefault(agent, _work(self._finished[agent]))

    def note_reuse(self, rerun: Rerun) -> None:
        self._reusing.add(rerun.parent)
        self.add([rerun.agent], _REUSED)

    def repeating(self, agents: Iterable[str], call: str) -> Rerun | None:
        """Return a rerun that is not known to be new, if a finished turn has the fact of this call."""
        for rerun in self.around(agents):
            if self.is_judged(rerun) and not self.is_new(rerun) and call in self._finished[rerun.agent]:
                return rerun
        return None

    def judge(self, agents: Sequence[str], step: str, *, is_refused: bool, trusts_model: bool) -> str:
        """Return a reason to roll back in place of a new effect.

        With `is_refused`, even a new turn may not have it. With `trusts_model`, a model's call can begin a new turn.
        """
        for rerun in filter(self.is_judged, self.around(agents)):
            may_be_new = trusts_model or rerun.parent in self._continuing or self._first_change(rerun.agent) == CODE
            if is_refused or not may_be_new or not self.is_new(rerun) or rerun.parent in self._reusing:
                return _reason(rerun, f"requests the new step {step}")
        return ""

    def trust_progress(self, agents: Iterable[str]) -> None:
        """Note that these turns have an effect. A replayed step counts, because a crash may have lost this note."""
        for name in agents:
            if name in self.progress and self._first_change(name) != CODE:
                self._trusted |= dict.fromkeys(self.progress[name], name)
                self.add([name], *self.progress[name])


def _work(facts: Iterable[str]) -> set[str]:
    """Return the steps among these facts, without the part of each name that identifies the call."""
    steps = (fact for fact in facts if fact.startswith(STEP_NAME))
    return {step[:-15] if call_of(step) else step for step in steps}  # 8 for the written arguments, 7 for the call


def _reason(rerun: Rerun, problem: str) -> str:
    advice = SAME_ITEMS if rerun.is_declared else ADVICE
    return f"{rerun.parent} started again, and {rerun.agent} {problem} in a turn that may be finished: {advice}"
