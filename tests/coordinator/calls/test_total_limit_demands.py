"""A node reads the text in which a participant demands its `total_concurrency` limits."""

import pytest

from amends._protocol.total_limits import demand_for, demanded_header


@pytest.mark.parametrize("header", ["", "shop.Stock=2", "shop.Stock=2 shop.Stock/Hold=1"])
def test_demand_is_read_with_or_without_its_note(header):
    assert demanded_header(demand_for(header)) == header
    assert demanded_header(f"total_concurrency {header}") == header
