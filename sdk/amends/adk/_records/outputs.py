"""Stores a step's response in the session state without its sensitive fields, and puts them back for later steps.

The state key `KEY:saga_step` names the step that holds those fields. They return to a response that is unchanged, has
edited fields, or was copied unchanged to another key. They cannot return to one that has an edit in a list with
sensitive fields, or that comes from another saga.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from amends.adk._payloads.arguments import InvalidInputError
from amends.adk._payloads.values import canonical, holds_secrets, to_json

if TYPE_CHECKING:
    from collections.abc import Container, Mapping

    from amends.adk._records.steps import Result

SOURCE = ":saga_step"
"""Ends the state key that names the step behind an `output_key`. ADK merges and forwards it with that key."""


class UnknownValueError(InvalidInputError):
    """The value of a state key for this run cannot be known. It is no `KeyError`, so `get` does not hide it."""

    def __init__(self, key: str, why: str) -> None:
        super().__init__(f"the state key {key!r} cannot be read: {why}")


def output_delta(key: str, result: Result, state: Container[str]) -> dict[str, Any]:
    """Return the state change that stores a response under an `output_key`."""
    source = result.step if holds_secrets(result.response) else None
    delta = {key: to_json(result.response)}
    if source or key + SOURCE in state:  # None clears the source of an earlier response.
        delta[key + SOURCE] = source
    return delta


def with_secrets(key: str, value: Any, source: str | None, responses: Mapping[str, object]) -> tuple[Any, list[object]]:
    """Return a stored value with its sensitive fields, and the responses that equal it.

    `source` is the step that wrote the key. Without it, the value may be a copy of another key.
    """
    if source and source not in responses:
        raise UnknownValueError(key, "this run does not have the response that holds its sensitive fields")
    if source and to_json(responses[source]) == value:
        return to_json(responses[source], sensitive=True), [responses[source]]
    equal = [response for response in responses.values() if value and to_json(response) == value]
    candidate_count = len({canonical(response) for response in equal})
    if source:
        candidate_count += 1
    if candidate_count > 1:
        raise UnknownValueError(key, "its sensitive fields could come from more than one response")
    if source:
        public = to_json(responses[source])
        whole = to_json(responses[source], sensitive=True)
        return _merged(key, value, public, whole), []
    if equal:
        return to_json(equal[0], sensitive=True), equal
    return value, []


def _merged(key: str, edited: Any, public: Any, whole: Any) -> Any:
    """Apply to `whole` the changes that turned `public` into `edited`."""
    if edited == public:
        return whole
    if public == whole or not isinstance(edited, dict | list) or not isinstance(whole, dict | list):
        return cast("Any", edited)
    if not isinstance(edited, dict) or not isinstance(whole, dict):
        raise UnknownValueError(key, "a list that holds sensitive fields was changed")
    changed = cast("dict[str, Any]", edited)
    full = cast("dict[str, Any]", whole)
    merged = {name: content for name, content in full.items() if name not in public}
    for name, content in changed.items():
        merged[name] = _merged(key, content, public[name], full[name]) if name in public else content
    return merged
