"""The error for a tool's invalid arguments may become the saga's abort reason, so it quotes no sensitive field."""

from dataclasses import dataclass, field
from datetime import date

import pytest
from pydantic import BaseModel, Field, field_validator

from amends.adk._payloads.arguments import Arguments, InvalidInputError
from vault.v1.vault_pb2 import StoreRequest


@dataclass
class Traveller:
    born: str = field(repr=False)

    def __post_init__(self):
        date.fromisoformat(self.born)


@dataclass
class Wrapper:
    inner: StoreRequest


class Payment(BaseModel):
    card: str = Field(repr=False)
    brand: str

    @field_validator("brand")
    @classmethod
    def matches_card(cls, brand, info):
        raise ValueError(f"{info.data['card']} is no {brand} card")


@pytest.mark.parametrize(
    ("kind", "arguments"),
    [
        (Traveller, {"born": "31/12/1984"}),
        (StoreRequest, {"card": 1984}),
        (Payment, {"card": "1984", "brand": "x"}),
        (Wrapper, {"inner": {"card": 1984}}),
    ],
)
def test_invalid_sensitive_argument_is_not_quoted(kind, arguments):
    with pytest.raises(InvalidInputError, match="the message is hidden") as raised:
        Arguments(kind).parse(arguments)
    assert "1984" not in str(raised.value)
