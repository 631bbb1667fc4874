"""Common mistakes in the tutorial must produce an error that says how to fix them."""

import shutil

import pytest

from tests.support.docs.pages import DOCS, TUTORIAL, commands, named_files
from tests.support.docs.terminal import Terminal

pytestmark = pytest.mark.slow

FILES = named_files(TUTORIAL) | named_files(DOCS / "reference" / "definitions.md")


@pytest.fixture(scope="module")
def generated(tmp_path_factory):
    with Terminal(tmp_path_factory.mktemp("tickets")) as terminal:
        terminal.copy(TUTORIAL)
        terminal.run("amends generate tickets.proto")
    return terminal.folder


@pytest.fixture
def tickets(generated, terminal):
    """A terminal with the tutorial's files and generated code."""
    shutil.copytree(generated, terminal.folder, dirs_exist_ok=True)
    terminal.copy(TUTORIAL)
    return terminal


def edit(terminal, name, right, wrong):
    assert FILES[name].count(right) == 1
    terminal.write(name, FILES[name].replace(right, wrong))


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("right", "wrong", "advice"),
    [
        ("compensation:", "compensate:", "compensation, lookup, timeout, guarantee,"),
        ("amends/v1/annotations", "amends/annotations", '"amends/v1/annotations.proto"'),
        ('import "amends/v1/annotations.proto";', "", 'import "amends/v1/annotations.proto";'),
        ('"Release"', '"Relase"', "did you mean 'Release'"),
    ],
)
def test_generate_explains_proto_mistakes_and_writes_nothing(terminal, right, wrong, advice):
    edit(terminal, "tickets.proto", right, wrong)
    output = terminal.run("amends generate tickets.proto", status=1)
    assert advice in output
    assert "tickets.proto:" in output
    assert not list(terminal.folder.glob("*_pb2*"))


def test_generate_reports_a_missing_proto(terminal):
    assert "no such file: ticket.proto" in terminal.run("! amends generate ticket.proto").lower()
    assert "amends generate tickets.proto" in terminal.run("! amends generate")


def test_show_include_lets_protoc_find_the_annotations(tickets):
    protoc = "python -m grpc_tools.protoc -I. --python_out=. tickets.proto"
    assert "amends/v1/annotations.proto: File not found." in tickets.run(protoc, status=1)
    assert tickets.run(f'{protoc} -I "$(amends generate --show-include)"') == ""


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("right", "wrong", "advice"),
    [
        ("Hold(seat=", "Hold(seet=", "did you mean 'seat'?"),
        ("input.price", "input.prise", "did you mean 'price'?"),
        ("input.seat", "input.price", "saga.input.price"),
        ("pb.PayRequest", "pb.HoldRequest", "takes tickets.v1.PayRequest, not "),
        ("Hold(seat=ticket.input.seat)", "Hold", "without its request"),
        ("ticket.pivot(", "ticket.step(", "pass compensation="),
    ],
)
def test_check_explains_declared_saga_mistakes(tickets, right, wrong, advice):
    edit(tickets, "declared.py", right, wrong)
    output = tickets.run("! amends check declared.py")
    assert advice in output
    assert "Traceback" not in output


@pytest.mark.exhaustive
def test_each_startup_problem_is_reported_and_the_saga_recovers(tickets):
    """Buy without a coordinator, then without the theatre, then with a handler that forgets to return."""
    buy = tickets.start("python buy.py")
    buy.wait_for("`amends dev`")
    buy.kill()

    dev = tickets.serve("amends dev")
    buy = tickets.start("python buy.py")
    for job in (dev, buy):
        job.wait_for("`amends participant list`")
    assert "amends saga get ticket-1" in buy.output

    edit(tickets, "theatre.py", "return pb.HoldResponse()", "pb.HoldResponse()")
    theatre = tickets.serve("python theatre.py")
    for job in (theatre, dev):
        job.wait_for("returned None instead of tickets.v1.HoldResponse")
    assert f"Theatre.Hold ({tickets.folder / 'theatre.py'}:14)" in theatre.output
    assert "returned None" in tickets.run("amends saga get ticket-1 --json")
    theatre.stop()

    tickets.copy(TUTORIAL)
    tickets.serve("python theatre.py")
    assert buy.finish().endswith(dict(commands(TUTORIAL))["python buy.py"])

    edit(tickets, "buy.py", '"ticket-2": 80', '"ticket-2": 81')
    output = tickets.run("python buy.py", status=1)
    assert "amends.errors.SagaIdInUseError" in output
    assert "another id would run the steps again" in output.lower()


def test_participant_reports_an_address_that_is_not_a_coordinator(tickets):
    edit(tickets, "theatre.py", '"localhost:7070"', '"localhost:7101", port=7101')
    theatre = tickets.start("python theatre.py")
    theatre.wait_for("coordinator=")
    assert "is an amends coordinator" in theatre.stop()
