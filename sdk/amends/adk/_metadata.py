"""Keeps the sequence's records in an event's `custom_metadata` when a plugin replaces that dict."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event
    from google.adk.plugins.plugin_manager import PluginManager


class _Keeping:
    """Replaces a manager's `run_on_event_callback`. No plugin could do this: ADK stops at the first with a result."""

    def __init__(self, plugins: PluginManager) -> None:
        self._run = plugins.run_on_event_callback

    async def __call__(self, *, invocation_context: InvocationContext, event: Event) -> Event | None:
        own = {key: value for key, value in (event.custom_metadata or {}).items() if key.startswith("amends.")}
        result = await self._run(invocation_context=invocation_context, event=event)
        # ADK takes only the fields that a result has set.
        replacements = [result] if result and "custom_metadata" in result.model_fields_set else []
        for each in (event, *replacements) if own else ():
            each.custom_metadata = {**(each.custom_metadata or {}), **own}
        return result


def keep_metadata(plugins: PluginManager) -> None:
    """Restore the `amends.` keys after the plugins have seen an event. A resume needs them to find finished steps."""
    if plugins.plugins and not isinstance(vars(plugins).get("run_on_event_callback"), _Keeping):
        vars(plugins)["run_on_event_callback"] = _Keeping(plugins)
