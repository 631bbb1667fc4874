"""Model callbacks that answer in a model's place."""

from google.adk.models.llm_response import LlmResponse
from google.genai import types


def silent_after(turns):
    """Return a model callback that answers with nothing once the model has had its turns."""
    left = iter(range(turns))
    return lambda **_: LlmResponse(content=types.Content(role="model", parts=[])) if next(left, None) is None else None


def refuses(**_):
    return LlmResponse(error_code="SAFETY")
