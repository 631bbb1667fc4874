"""Scripted models and model callbacks."""

from typing import Any

from google.adk.models.base_llm import BaseLlm
from google.adk.models.llm_response import LlmResponse
from google.genai import types

from tests.sdk.adk.chat import Model


class Scripted(BaseLlm):
    """Yields one response for each part that `script` returns."""

    model: str = "scripted"
    script: Any

    async def generate_content_async(self, llm_request, stream=False):
        for part in self.script():
            yield LlmResponse(content=types.ModelContent([part]))


class Worker(Model):
    """Buys the current item once in each turn."""

    current: Any

    async def generate_content_async(self, llm_request, stream=False):
        has_result = any(part.function_response for part in llm_request.contents[-1].parts)
        self.calls = [] if has_result else [("work", {"name": self.current[-1]})]
        async for response in super().generate_content_async(llm_request):
            yield response


class Reader(BaseLlm):
    """Calls `first` if there is one, and then buys the item from its result, the instruction or `chooses`."""

    model: str = "reader"
    first: str = ""
    chooses: Any = None

    async def generate_content_async(self, llm_request, stream=False):
        last = llm_request.contents[-1].parts[0].function_response
        item = llm_request.config.system_instruction.partition("Buy ")[2][:1] if not last else last.response.get("item")
        if self.first and not last:
            part = types.Part.from_function_call(name=self.first, args={})
        elif item := item or (self.chooses and not last and self.chooses()):
            part = types.Part.from_function_call(name="work", args={"name": item})
        else:
            part = types.Part(text="Done.")
        yield LlmResponse(content=types.ModelContent([part]))


def silent_after(turns):
    """Return a model callback that answers with nothing once the model has had its turns."""
    left = iter(range(turns))
    return lambda **_: LlmResponse(content=types.Content(role="model", parts=[])) if next(left, None) is None else None


def refuses(**_):
    return LlmResponse(error_code="SAFETY")
