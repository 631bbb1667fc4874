"""The advice about an incompatible edit can be followed, and keeps every stored value."""

import pytest

from amends_coordinator.definitions.versions.code import Code, describe_code
from amends_coordinator.definitions.versions.differences import refused_differences, request_differences
from tests.support.engine.versions import SERVICE, version

pytestmark = [pytest.mark.unit, pytest.mark.slow]

STEP = "@till.step(aliases=['former'])\ndef pack{}: ..."
FUNCTION = """
from amends import RunningSaga

@till.saga(timeout=timedelta(days=1))
async def sell(saga: RunningSaga, {}) -> None: ...
"""
SIGNATURE = "keep the parameters as they were until these sagas have ended, and declare a second function"
PARAMETER = "keep the parameter until these sagas have ended"


def code_of(source):
    announced = version(more=source).announcement("a")
    return Code(describe_code(announced.services, announced.descriptors, announced.payload_classes))


def advice_for(old, new, rpc):
    method = f"{SERVICE}/{rpc}"
    written = code_of(old).signatures[method].input_type
    (advice,) = {found.advice for found in request_differences(written, code_of(new), method, is_action=True)}
    return advice


@pytest.mark.parametrize(
    ("template", "rpc"), [(STEP.format("({}) -> None"), "Former"), (FUNCTION, "RunSell")], ids=["step", "saga"]
)
@pytest.mark.parametrize(
    ("old", "new", "advice"),
    [
        ("line: Line", "line: Line, note: str = ''", SIGNATURE),
        ("cents: int", "price: int = 0", SIGNATURE),
        ("cents: int", "cents: str", SIGNATURE),
        ("sku: str, cents: int", "sku: str", PARAMETER),
        ("sku: str", "sku: str, cents: int", "give it a constant default"),
        ("line: Line, note: str = ''", "line: Line", "keep each earlier field"),
        ("box: Box, note: str", "box: Line, note: str", "keep each earlier field"),
        ("sku: str, cents: int", "line: Line", 'discard its values, declare __amends_removed__ = ("cents",) in Line'),
    ],
)
def test_every_finding_about_edited_parameters_has_the_same_advice(template, rpc, old, new, advice):
    assert advice in advice_for(template.format(old), template.format(new), rpc)


@pytest.mark.parametrize(("old", "new"), [("Line", "int"), ("Line", "Line | None"), ("int", "Box"), ("int", "str")])
def test_result_must_keep_its_type(old, new):
    codes = [code_of(STEP.format(f"() -> {result}")) for result in (old, new)]
    differences = refused_differences(*(code.signatures[f"{SERVICE}/Pack"].output_type for code in codes))
    assert {found.advice for found in differences} == {"keep the earlier type until these sagas have ended"}
