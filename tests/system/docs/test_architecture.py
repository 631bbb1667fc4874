"""The architecture page agrees with the import contracts."""

import re
import tomllib

from tests.support.processes import CHECKOUT


def test_sdk_table_lists_every_package_in_the_order_of_its_layer():
    settings = tomllib.loads((CHECKOUT / "tools/import_contracts.toml").read_text("utf-8"))
    contracts = {contract["id"]: contract for contract in settings["tool"]["importlinter"]["contracts"]}
    layers = contracts["sdk-layers"]["layers"]
    depths = {package: depth for depth, layer in enumerate(layers) for package in layer.split(" | ")}

    page = (CHECKOUT / "docs/internals/architecture.md").read_text("utf-8")
    table = page.partition("| Package in `sdk/amends` | Job |\n")[2].partition("\n\n")[0]
    listed = [package for row in table.splitlines() for package in re.findall(r"`(\w+)`", row.split("|")[1])]

    assert set(listed) == set(depths)
    assert listed == sorted(listed, key=depths.get)
