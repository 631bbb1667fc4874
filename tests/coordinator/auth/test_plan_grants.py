"""The `calls` grant covers every call of a resolved plan."""

from dataclasses import replace

import pytest

from amends_coordinator.auth.errors import PermissionDeniedError
from amends_coordinator.auth.policy import require_plans
from amends_coordinator.auth.principals import Entry, Principal
from amends_coordinator.core.model.plan import NO_CALL, Plan, StepPlan
from amends_coordinator.core.model.states import StepKind

pytestmark = [pytest.mark.security, pytest.mark.unit]


def require_plan(principal, plan):
    require_plans(principal, [plan], lambda *_: None)


def initiator(*calls):
    return Principal("web", (Entry(name="web", roles="initiator", definitions="*", calls=calls, jwt_subjects="web"),))


def test_fan_out_needs_the_grant_of_its_compensation():
    item = StepPlan(
        name="reserve",
        kind=StepKind.COMPENSATABLE,
        after=(),
        action=replace(NO_CALL, method="shop.Stock/Reserve"),
        compensation=replace(NO_CALL, method="shop.Payments/Refund"),
    )
    plan = Plan(name="order", version="1", steps=(item.fanned_out(1, lambda _: 1),), timeout_us=1)
    require_plan(initiator("shop.Stock", "shop.Payments"), plan)
    with pytest.raises(PermissionDeniedError, match="Payments"):
        require_plan(initiator("shop.Stock"), plan)


def test_service_that_builds_json_payloads_needs_a_grant():
    plan = Plan(name="order", version="1", steps=(), timeout_us=1, built_by="shop.Payments")
    require_plan(initiator("shop.Payments"), plan)
    with pytest.raises(PermissionDeniedError, match="Payments"):
        require_plan(initiator("shop.Stock"), plan)
