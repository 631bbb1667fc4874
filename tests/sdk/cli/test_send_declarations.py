"""`amends check` names each service that lacks a declaration which `amends.http.send` needs."""

import json
import re
import subprocess
import sys
from itertools import count

import pytest
from typer.testing import CliRunner

from amends.cli.app import app

BARRIER = "undeclared-barrier"
WRITES = "undeclared-database-writes"
NUMBERS = count()

SHOP = """
from dataclasses import dataclass

from sqlalchemy.orm import sessionmaker

from amends import Guarantee, Saga, Service
{imports}

shop = Service("{name}", guarantee=Guarantee.KEY, {options})


@dataclass
class Order:
    cents: int


@shop.step
def charge(order: Order) -> None: ...


sale = Saga("sale", input=Order)
sale.pivot("charge", charge(sale.input))
"""

SERVICER = """
from points.v1.points_pb2_grpc import PointsServiceServicer


class Points(PointsServiceServicer):
    {attributes}
"""


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])


def write_shop(folder, options, *, imports="from amends.http import send", more=""):
    """Write a module, and return the name of its service."""
    name = f"sending.Shop{next(NUMBERS)}"
    (folder / "shop.py").write_text(SHOP.format(name=name, options=options, imports=imports) + more)
    return name


def notices(lines):
    return re.findall(r"^Notice: (\S+) .*\[(.+)\]$", lines, re.MULTILINE)


def check(*options):
    result = CliRunner().invoke(app, ["check", "shop.py", *options])
    assert result.exit_code == 0, result.output
    return result.stdout


@pytest.mark.provokes("undeclared-barrier", "undeclared-database-writes")
def test_service_without_either_declaration_is_named_twice(tmp_path):
    name = write_shop(tmp_path, "")

    assert notices(check()) == [(name, BARRIER), (name, WRITES)]


@pytest.mark.parametrize(
    ("options", "codes"),
    [
        ("barrier=False", [WRITES]),
        ("barrier=False, aliases=['sending.Former']", [WRITES]),
        ("ignore_database_writes=True", [BARRIER]),
        ("barrier=False, ignore_database_writes=True", []),
        ("barrier=sessionmaker()", []),
    ],
)
def test_service_is_named_for_what_it_lacks(tmp_path, options, codes):
    name = write_shop(tmp_path, options)

    assert notices(check()) == [(name, code) for code in codes]


@pytest.mark.parametrize(
    ("attributes", "codes"),
    [
        ("pass", [BARRIER, WRITES]),
        ("ignore_database_writes = True", [BARRIER]),
        ("barrier = False; ignore_database_writes = True", []),
    ],
)
def test_servicer_is_named_for_what_it_lacks(tmp_path, attributes, codes):
    write_shop(tmp_path, "barrier=sessionmaker()", more=SERVICER.format(attributes=attributes))

    assert notices(check()) == [("points.v1.PointsService", code) for code in codes]


def test_program_without_http_steps_gets_no_notice(tmp_path):
    write_shop(tmp_path, "barrier=False", imports="")

    assert notices(check()) == []


def test_accepted_notice_is_left_out(tmp_path, accept_warnings):
    name = write_shop(tmp_path, "")
    accept_warnings(f"{WRITES}:{name}")

    assert notices(check()) == [(name, BARRIER)]


def test_json_has_the_notices(tmp_path):
    name = write_shop(tmp_path, "barrier=False")

    (note,) = json.loads(check("--json"))["notes"]

    assert notices(note) == [(name, WRITES)]


@pytest.mark.slow
def test_service_is_named_if_only_a_helper_imports_the_package(tmp_path):
    (tmp_path / "gateway.py").write_text("import amends.http\n")
    name = write_shop(tmp_path, "barrier=False", imports="import gateway")

    output = subprocess.check_output([sys.executable, "-m", "amends.cli", "check", "shop.py"], text=True)

    assert notices(output) == [(name, WRITES)]
