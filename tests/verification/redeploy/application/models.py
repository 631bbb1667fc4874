"""The payloads. A value keeps its field's name on its way through the saga, which the oracle relies on."""

from dataclasses import dataclass
from enum import Enum

from pydantic import BaseModel


class Speed(Enum):
    NORMAL = "normal"
    EXPRESS = "express"


class Address(BaseModel):
    city: str
    floor: int = 0


@dataclass
class Card:
    token: str


@dataclass
class Voucher:
    serial: str


@dataclass
class Reference:
    number: str

    def __post_init__(self) -> None:
        if not self.number.startswith("ORD-"):
            raise ValueError("expected the prefix ORD-")
        self.number = self.number.removeprefix("ORD-")


@dataclass
class Order:
    reference: Reference
    sku: str
    cents: int
    address: Address
    payment: Card | Voucher
    speed: Speed = Speed.NORMAL
    note: str = "none"


@dataclass
class Item:
    sku: str


@dataclass
class Hold:
    hold_id: str
    shelf: int = 0


@dataclass
class Approval:
    approver: str
    granted: bool


@dataclass
class Charge:
    cents: int
    granted: bool
    hold_id: str  # from a response


@dataclass
class Receipt:
    receipt_id: str
