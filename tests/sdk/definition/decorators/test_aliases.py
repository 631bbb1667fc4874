"""Sagas that began before a step or its service was renamed finish through `aliases=`."""

import json
import subprocess
import sys
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from amends import DefinitionError, Service
from amends._steps.call import served_method
from amends.participant import service_handler
from tests.support.definitions.recording import numbers

RELEASE = """
import json, os, sys
from dataclasses import dataclass
from datetime import timedelta
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker
import amends
from amends import Guarantee, Saga, Service, barrier, current_step

engine = create_engine("sqlite:///shop.db")
barrier.TABLES.create_all(engine)
sessions, work, MINUTES = sessionmaker(engine), [], timedelta(minutes=2)

@dataclass
class {request}:
    amount: int
    {field}

service = Service({service}, barrier=sessions, guarantee=Guarantee.BARRIER)

@service.step({options})
def {function}(request: {request}) -> {request}:
    with barrier.transaction(sessions):
        work.append(f"charge {{request.amount}}")
        return request

@{function}.compensate
def refund(request: {request}, response: {request} | None) -> None:
    with barrier.transaction(sessions):
        work.append(f"refund {{response.amount}}")

saga = Saga("order", input={request}, timeout=5 * MINUTES)
saga.step("deposit", {function}(saga.input))
saga.wait_for("approval", {request}, timeout=MINUTES)
saga.step("rest", {function}(saga.input))

with amends.embedded_sync("sqlite:///sagas.db", services=[service], name="shop") as client:
    approved, aborted = (client.start(saga, {request}(each), saga_id=f"s{{each}}") for each in (1, 2))
    assert [each.step_response("deposit").amount for each in (approved, aborted)] == [1, 2]
    with client.open("driven", resume=True, idle_timeout=MINUTES) as driven:
        assert driven.call("pay", {function}({request}(3))) == {request}(3)
        if "stop" in sys.argv:
            print(json.dumps(work), flush=True)
            os._exit(0)
        try:
            driven.call("pay", {function}({request}(3, "JPY")))
        except amends.errors.StepNameInUseError:
            work.append("refused")
        driven.commit()
    approved.signal("approval", {request}(0))
    aborted.abort()
    print(json.dumps([type(each.wait()).__name__ for each in (approved, aborted)] + work))
"""


@pytest.mark.slow
def test_a_release_that_renames_everything_finishes_undoes_and_resumes_older_sagas(tmp_path):
    def deploy(file, *arguments, **names):
        (tmp_path / file).write_text(RELEASE.format(**names))
        output = subprocess.check_output([sys.executable, file, *arguments], cwd=tmp_path, timeout=120)
        return sorted(json.loads(output))

    old = deploy("old.py", "stop", request="Charge", field="", service='"shop.Cards"', function="charge", options="")
    assert old == ["charge 1", "charge 2", "charge 3"]

    new = deploy(
        "new.py",
        request="Payment",
        field='currency: str = "EUR"',
        service='"billing.Payments", aliases=["shop.Cards"]',
        function="take_payment",
        options='aliases=["charge"]',
    )

    assert new == ["Committed", "Compensated", "charge 1", "refund 2", "refused"]


@dataclass
class Amount:
    cents: int


def pay(request: Amount) -> Amount:
    return request


def test_every_name_shares_the_handlers_and_limits_of_its_step():
    service = Service("aliased.Payments", barrier=False, aliases=["aliased.Cards"])
    step = service.step(pay, aliases=["charge"], concurrency=1)
    step.compensate(lambda request, response: None)
    step.lookup(pay)
    handler = service_handler(service)
    for prefix in ("", "Compensate", "Lookup"):
        paths = [f"/aliased.{name}/{prefix}{rpc}" for name in ("Payments", "Cards") for rpc in ("Pay", "Charge")]
        (behaviour,) = {handler.service(SimpleNamespace(method=path)).unary_unary for path in paths}
        assert all(served_method(path, behaviour).limits == step.limits for path in paths)
    assert handler.service(SimpleNamespace(method="/aliased.Other/Pay")) is None
    assert 'option (.amends.v1.aliases) = "aliased.Payments/Pay";' in service.proto_files()["aliased/Cards.proto"]


@pytest.mark.parametrize("aliases", ["charge", None, [1], [""], ["shop.Cards/Charge"], ["pay"], ["charge", "Charge"]])
def test_an_invalid_alias_of_a_step_is_refused(aliases):
    with pytest.raises(DefinitionError, match=r"alias|already declared"):
        Service(f"aliased.Service{next(numbers)}", barrier=False).step(pay, aliases=aliases)


@pytest.mark.parametrize("aliases", ["shop.Cards", ["Cards"], ["shop.Payments"], ["shop.Cards", "shop.Cards"]])
def test_an_invalid_alias_of_a_service_is_refused(aliases):
    with pytest.raises(DefinitionError, match="alias"):
        Service("shop.Payments", aliases=aliases)
