"""The maps for maintainers agree with the code: its import contracts, its paths and its functions."""

import re
import tomllib

import pytest

from tests.support.processes import CHECKOUT

ARCHITECTURE = CHECKOUT / "docs/internals/architecture.md"
COORDINATOR = CHECKOUT / "coordinator/amends_coordinator"
WALK_ROW = re.compile(r"^\| (\d+) \| `(\S+)` \| (.+) \|$", re.MULTILINE)


def located(path):
    """Return the file or folder that a page means, which may be relative to the coordinator's package."""
    return CHECKOUT / path if (CHECKOUT / path).exists() else COORDINATOR / path


def test_sdk_table_lists_every_package_in_the_order_of_its_layer():
    settings = tomllib.loads((CHECKOUT / "tools/import_contracts.toml").read_text("utf-8"))
    contracts = {contract["id"]: contract for contract in settings["tool"]["importlinter"]["contracts"]}
    layers = contracts["sdk-layers"]["layers"]
    depths = {package: depth for depth, layer in enumerate(layers) for package in layer.split(" | ")}

    page = ARCHITECTURE.read_text("utf-8")
    table = page.partition("| Package in `sdk/amends` | Job |\n")[2].partition("\n\n")[0]
    listed = [package for row in table.splitlines() for package in re.findall(r"`(\w+)`", row.split("|")[1])]

    assert set(listed) == set(depths)
    assert listed == sorted(listed, key=depths.get)


@pytest.mark.parametrize("page", [ARCHITECTURE, CHECKOUT / "CONTRIBUTING.md"], ids=lambda page: page.name)
def test_every_source_path_exists(page):
    paths = re.findall(r"`(\w[\w/]*/\w+\.(?:py|proto))`", page.read_text("utf-8"))
    missing = [path for path in paths if not located(path).exists()]

    assert paths
    assert missing == []


def test_each_step_of_the_walk_names_a_function_of_its_file():
    rows = WALK_ROW.findall(ARCHITECTURE.read_text("utf-8"))
    assert rows

    for position, (number, path, text) in enumerate(rows, start=1):
        defined = re.findall(r"\bdef (\w+)", located(path).read_text("utf-8"))
        named = re.findall(r"`(\w+)`", text)

        assert int(number) == position
        assert set(named) & set(defined), f"{path} defines none of {named}"


def test_walk_quotes_the_readme():
    quoted = re.findall(r"^await .+", ARCHITECTURE.read_text("utf-8"), re.MULTILINE)
    readme = (CHECKOUT / "README.md").read_text("utf-8")

    assert quoted == re.findall(r"await saga\.\S+", readme)
