"""A step may follow a saga, and a notebook may run any cell again."""

import subprocess
import sys
from dataclasses import dataclass
from types import ModuleType

import pytest

from amends import Committed, Compensated, DefinitionError, Rejected, Saga, Service
from amends.participant import service_handler
from amends.testing import Rehearsal, run
from tests.support.definitions.recording import numbers

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time, pytest.mark.slow]


@dataclass
class Seat:
    number: str


def outcome(service, saga, given):
    async def main():
        async with Rehearsal({"seats": [service]}) as rehearsal:
            return await rehearsal.run(saga, given)

    return run(main)


@pytest.mark.parametrize("is_built", [False, True])
def test_functions_may_follow_a_saga(is_built):
    service = Service(f"later.Seats{next(numbers)}", barrier=False)
    undone = []

    @service.step
    def hold(request: Seat) -> None: ...

    first = Saga("first", input=Seat)
    first.pivot("hold", hold(first.input))
    if is_built:
        first.definition()
    second = Saga("second", input=Seat)
    second.step("hold", hold(second.input))

    @hold.compensate
    def release(request: Seat, response: None) -> None:
        undone.append(request)

    @service.step
    def pay(request: Seat) -> None:
        raise Rejected("declined")

    second.pivot("pay", pay(second.input))
    assert isinstance(outcome(service, first, Seat("a")), Committed)
    assert isinstance(outcome(service, second, Seat("b")), Compensated)
    assert undone == [Seat("b")]


def test_a_module_cannot_add_to_a_served_service_or_repeat_a_step():
    service = Service(f"later.Seats{next(numbers)}", barrier=False)

    def hold(request: Seat) -> None: ...
    def pay(request: Seat) -> None: ...

    service.step(hold)
    with pytest.raises(DefinitionError, match="already declared"):
        service.step(hold)
    service_handler(service)
    with pytest.raises(DefinitionError, match="before you serve it"):
        service.step(pay)


CELLS = {
    "imports": "from dataclasses import dataclass\nfrom amends import Rejected, Saga, Service\ncalls = []",
    "class": "@dataclass\nclass Seat:\n    number: str",
    "service": "seats = Service(f'{__name__}.Seats', barrier=False)",
    "step": "@seats.step\ndef hold(seat: Seat) -> Seat:\n    calls.append('hold')\n    return seat",
    "compensation": "@hold.compensate\ndef release(seat: Seat, held: Seat | None):\n    calls.append(held.number)",
    "pivot": "@seats.step\ndef pay(seat: Seat) -> None:\n    raise Rejected('declined')",
    "saga": (
        "sale = Saga('sale', input=Seat)\nheld = sale.step('hold', hold(sale.input))\n"
        "sale.pivot('pay', pay(Seat(held.response.number)))"
    ),
}


class Notebook(ModuleType):
    """A module without a file, in which every cell and the saga have run once."""

    def run(self, *cells, edit=("", "")):
        for cell in cells:
            exec(CELLS.get(cell, cell).replace(*edit), vars(self))  # noqa: S102 - as a notebook does

    def sell(self):
        self.calls.clear()
        assert isinstance(outcome(self.seats, self.sale, self.Seat("a")), Compensated)
        return self.calls


@pytest.fixture
def notebook(monkeypatch):
    notebook = Notebook(f"notebook{next(numbers)}")
    monkeypatch.setitem(sys.modules, notebook.__name__, notebook)
    notebook.run(*CELLS)
    assert notebook.sell() == ["hold", "a"]
    return notebook


@pytest.mark.parametrize("cell", ["class", "step", "compensation", "pivot", "saga"])
def test_a_cell_runs_again(notebook, cell):
    notebook.run(cell)
    assert notebook.sell() == ["hold", "a"]
    notebook.run("saga")
    assert notebook.sell() == ["hold", "a"]


@pytest.mark.parametrize("first", range(len(CELLS)), ids=list(CELLS))
def test_all_cells_below_run_again(notebook, first):
    notebook.run(*list(CELLS)[first:])
    assert notebook.sell() == ["hold", "a"]


def test_an_edited_step_keeps_its_compensation(notebook):
    notebook.run("step", edit=("append('hold')", "append('edited')"))
    assert notebook.sell() == ["edited", "a"]


@pytest.mark.parametrize("cells", [list(CELLS), [each for each in CELLS if each != "service"]], ids=["new", "same"])
def test_an_edited_class_is_used_once_the_cells_below_have_run(notebook, cells):
    notebook.run(*cells, edit=("number: str", "number: str\n    row: int = 3"))
    notebook.run("compensation", edit=("held.number", "held.row"))
    assert notebook.sell() == ["hold", 3]


def test_a_served_service_gains_a_step(notebook):
    notebook.run("@seats.step\ndef log(seat: Seat) -> None:\n    calls.append('log')")
    notebook.run("saga", edit=("held = ", "sale.read_only('log', log(sale.input))\nheld = "))
    assert notebook.sell() == ["log", "hold", "a"]


def test_a_saga_with_an_outdated_step_says_so(notebook):
    notebook.run("class", "step", edit=("number: str", "number: str\n    row: int = 3"))
    with pytest.raises(DefinitionError, match="define the saga again"):
        notebook.sale.definition()


def test_the_repl_declares_a_step_again():
    cells = [*CELLS.values(), CELLS["step"], "print(len(sale.definition().steps))"]
    typed = "\n\n".join(cells).replace("{__name__}", "repl") + "\n"
    done = subprocess.run([sys.executable, "-i"], input=typed, capture_output=True, text=True, timeout=120, check=True)
    assert "Traceback" not in done.stderr
    assert done.stdout.split()[-1] == "2"
