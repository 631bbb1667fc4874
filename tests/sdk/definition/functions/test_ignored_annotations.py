"""A constraint or a `repr=False` mark that has no effect gets a warning, wherever a type is accepted."""

from dataclasses import dataclass, make_dataclass
from datetime import timedelta
from typing import Annotated, NewType

import msgspec
import pytest
from annotated_types import Interval
from pydantic import UUID4, AfterValidator, Field, JsonValue, PastDate, PositiveInt, SecretStr, constr, create_model
from typing_extensions import TypeAliasType, TypedDict

from amends import DefinitionError, RunningSaga, Saga, Service, Signal

MARKED = Annotated[str, Field(repr=False)]
UNCHECKED = "does not check the constraints"
UNMASKED = "does not mask"


def service():
    return Service("ignored.Loans", barrier=False)


def parameter(hint):
    @service().step
    def extend(days: hint, note: str) -> None: ...


def result(hint):
    @service().step
    def count() -> hint: ...


def output(hint):
    @service().saga(timeout=timedelta(hours=1))
    async def loan(saga: RunningSaga) -> hint: ...


def holder(hint):
    return make_dataclass("Loan", [("days", hint)])


PLACES = {
    "signal": lambda hint: Signal("extend", hint),
    "reply": lambda hint: Signal("ask", reply=hint),
    "result": result,
    "output": output,
    "input's field": lambda hint: Saga("loan", input=holder(hint)),
    "parameter's field": lambda hint: parameter(list[holder(hint) | None]),
    "TypedDict": lambda hint: result(TypedDict("Terms", {"days": hint})),
    "parameter's alias": lambda hint: parameter(TypeAliasType("Days", hint)),
}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(("hint", "warning"), [(PositiveInt, UNCHECKED), (MARKED, UNMASKED)])
def test_each_place_gets_one_warning(place, hint, warning, caplog):
    PLACES[place](hint)

    (message,) = caplog.messages
    assert warning in message


@pytest.mark.provokes("unchecked-constraint")
@pytest.mark.parametrize(
    "hint",
    [
        Annotated[int, Field(gt=0)],
        Annotated[str, Field(pattern="a")],
        Annotated[int, Interval(gt=0)],
        Annotated[int, AfterValidator(abs)],
        Annotated[int, msgspec.Meta(gt=0)],
        dict[str, list[PositiveInt | None]],
        NewType("Days", PositiveInt),
        constr(max_length=3),
        PastDate,
        UUID4,
    ],
)
def test_each_kind_of_constraint_gets_a_warning(hint, caplog):
    Signal("extend", hint)

    assert f"{UNCHECKED} of signal 'extend'" in caplog.text


@pytest.mark.parametrize("hint", [Annotated[int, Field(description="days"), "a note"], SecretStr, JsonValue])
def test_annotation_without_a_constraint_is_accepted_in_silence(hint, caplog):
    for declare in (parameter, *PLACES.values()):
        declare(hint)

    assert caplog.messages == []


def test_model_applies_its_constraints_and_marks_in_silence(caplog):
    result(create_model("Terms", days=(PositiveInt, ...), pin=(MARKED, ...), loan=(holder(PositiveInt), ...)))

    assert caplog.messages == []


@pytest.mark.provokes("unmasked-field")
def test_mark_inside_the_field_of_a_model_gets_a_warning(caplog):
    result(create_model("Terms", loan=(holder(MARKED), ...)))

    assert f"{UNMASKED} Loan.days" in caplog.text


def test_pydantic_field_as_the_default_of_a_dataclass_gets_a_warning(caplog):
    @dataclass
    class Card:
        number: str = Field(repr=False)

    result(Card)

    assert f"{UNMASKED} Card.number" in caplog.text


def test_marked_parameter_is_refused():
    with pytest.raises(DefinitionError, match="take a SecretStr"):
        parameter(MARKED)
