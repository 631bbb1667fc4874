"""The fixed sagas in the load. The children sleep, so that any node may resume them and wake the parent."""

from dataclasses import replace

from tests.support.generated.scenario import HANDLER, CallFault, Command, Saga, Step

SHIPMENT = Saga(
    "shipment",
    (
        Step("book", reads="input"),
        Step("travel", "sleep", reads="input", wait_s=1),
        Step("deliver", "pivot", participant="right", lookup="declared"),
    ),
)
RETURN = Saga("return", (Step("collect", "retriable", reads="input"),))
HOLD = Step("hold", guard="provider")
SHIP = Step("ship", items=3, child=SHIPMENT, undo_child=RETURN)
ORDER = Saga("order", (HOLD, SHIP, Step("pay", "pivot")), handler=Step(HANDLER, "retriable", participant="right"))
REFUSED_RELEASE = replace(HOLD, undo_behavior="reject", undo_retry="one_attempt")
UNANSWERED = Step("seat", protobuf=True, undo="filled", retry="one_attempt", faults=(CallFault("reset"),))
"""Its compensation needs the ticket from a lost reply."""

FAMILIES = (
    ORDER,
    replace(ORDER, commands=(Command("abort", at_s=1),)),
    replace(ORDER, name="declined", steps=(REFUSED_RELEASE, SHIP, Step("pay", "pivot", behavior="reject"))),
    Saga("replayed", (UNANSWERED,)),
    Saga("recovered", (replace(UNANSWERED, retry="", at_most_once=True),)),
    Saga("rerun", (HOLD, Step("pay", "pivot", behavior="reject", attempts="original")), reruns=True),
)
