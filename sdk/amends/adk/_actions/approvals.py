"""Checks the user's answers. Those of stages are checked from outside, because a resumed run may skip the stage."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from google.adk.tools.tool_confirmation import ToolConfirmation

from amends.adk._internals import CONFIRMATION, ORIGINAL_CALL
from amends.adk._payloads.arguments import InvalidInputError
from amends.adk._records.history import ToolCall
from amends.adk._records.keys import STEP

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from google.adk.agents.base_agent import BaseAgent

    from amends.adk._run import Run


def declined_stage(run: Run) -> str:
    """Return the name of a stage whose request the user has declined, or ""."""
    for name, question in _stage_questions(run):
        if not question.answer:
            continue
        confirmation = ToolConfirmation.from_response_dict(question.answer.response or {})
        if not confirmation.confirmed:
            return name
    return ""


def check_unedited(name: str, answer: ToolConfirmation, *shown: Mapping[str, Any]) -> None:
    """Raise `InvalidInputError` if an answer's payload approves another value than the question has shown."""
    payload: Any = answer.payload if answer.payload.__class__ is dict else {}
    for key, value in payload.items():
        shown_values = [arguments[key] for arguments in shown if key in arguments]
        if shown_values and value not in shown_values:
            raise InvalidInputError(f"the approval of {name} changes {key!r}, but only the shown request can run")


def dropped_question(run: Run) -> str:
    """Return a reason if a stage has asked a question that did not reach the session."""
    if not run.asked:
        return ""
    recorded = {call.call.id for call in run.history.calls()}
    for question_id, name in run.asked.items():
        if question_id not in recorded:
            return f"stage {name} asked for confirmation, but its parent agent did not yield that event"
    return ""


def skipped_stage(run: Run, later_agents: Sequence[BaseAgent]) -> str:
    """Return a reason if a stage has an answer, has not run since its question, and is not still to come."""
    for name, question in _stage_questions(run):
        if question.answer and name not in run.staged and not any(agent.find_agent(name) for agent in later_agents):
            events = run.history.events()
            question_index = [event.id for event in events].index(question.event.id)
            later = events[question_index:]
            if not any(event.author == name and STEP in (event.custom_metadata or {}) for event in later):
                return f"stage {name} was approved, but the resumed run skipped it"
    return ""


def _stage_questions(run: Run) -> list[tuple[str, ToolCall]]:
    """Return each question with its stage's name. Only a stage derives the original call's id from the question's."""
    questions = (call for call in run.history.calls() if call.call.name == CONFIRMATION)
    from_stages: list[tuple[str, ToolCall]] = []
    for question in questions:
        original = (question.call.args or {}).get(ORIGINAL_CALL, {})
        if original.get("id") == f"{question.call.id}-call":
            from_stages.append((original["name"], question))
    return from_stages
