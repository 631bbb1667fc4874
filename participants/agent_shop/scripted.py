"""Runs the agent demo's orders through ADK's real runner with a scripted model, which needs no network or API key."""

import asyncio
import json
import sys
from collections.abc import AsyncGenerator
from datetime import timedelta
from typing import Any

from google.adk.models.base_llm import BaseLlm
from google.adk.models.llm_request import LlmRequest
from google.adk.models.llm_response import LlmResponse
from google.adk.runners import InMemoryRunner
from google.genai import types
from pydantic import Field

from agent_shop.pipeline import order_pipeline


class ScriptedModel(BaseLlm):
    """Makes the next scripted tool call if the current agent has that tool. Otherwise it says the next text."""

    model: str = "scripted"
    calls: list[tuple[str, dict[str, Any]]] = Field(default_factory=list[tuple[str, dict[str, Any]]])
    texts: list[str] = Field(default_factory=list[str])

    async def generate_content_async(
        self, llm_request: LlmRequest, stream: bool = False
    ) -> AsyncGenerator[LlmResponse]:
        if self.calls and self.calls[0][0] in llm_request.tools_dict:
            name, arguments = self.calls.pop(0)
            part = types.Part.from_function_call(name=name, args=arguments)
        else:
            part = types.Part(text=self.texts.pop(0) if self.texts else "Done.")
        usage = types.GenerateContentResponseUsageMetadata(prompt_token_count=1, candidates_token_count=1)
        yield LlmResponse(content=types.Content(role="model", parts=[part]), usage_metadata=usage)


async def place_order(coordinator: str, order: str, city: str) -> None:
    plan = json.dumps({"item": {"sku": "teapot", "quantity": 2}, "address": {"city": city}})
    email = "Your teapots are on their way." if city == "Oslo" else "Sorry, we could not send your teapots."
    cancel = ("cancel_order", {"reason": "the order names no city"})
    model = ScriptedModel(texts=[plan, email]) if city else ScriptedModel(calls=[cancel], texts=[email])
    pipeline = order_pipeline(model, coordinator)
    if order == "sigkill":
        pipeline.idle_timeout = timedelta(seconds=4)  # The demo waits this long for the rollback.
    runner = InMemoryRunner(pipeline)
    await runner.session_service.create_session(app_name=runner.app_name, user_id="customer", session_id=order)
    message = types.UserContent(f"Send two teapots to {city or 'me'}.")
    sys.stdout.write(f"\n{order}\n")
    status = "running"
    async for event in runner.run_async(user_id="customer", session_id=order, new_message=message):
        sys.stdout.writelines(f"  {event.author}: {call.name} {call.args}\n" for call in event.get_function_calls())
        state = event.actions.state_delta
        if event.author != pipeline.name and not event.get_function_calls() and not event.get_function_responses():
            sys.stdout.write(f"  {event.author}: {state or 'done'}\n")
        elif state.get("saga_status", status) != status:
            status = state["saga_status"]
            sys.stdout.write(f"  saga_status={status} saga_reason={state['saga_reason']!r}\n")
        sys.stdout.flush()


async def main(coordinator: str) -> None:
    for order, city in {"success": "Oslo", "shipping-failure": "Atlantis", "soft-abort": "", "sigkill": "Oslo"}.items():
        await place_order(coordinator, order, city)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
