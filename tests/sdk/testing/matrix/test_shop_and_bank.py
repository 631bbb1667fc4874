"""A sample of the shop and bank matrices. `make fault-matrix` runs all cases."""

import pytest

from amends.testing import MatrixCase
from tests.support.faults.bank_world import TRANSFER
from tests.support.faults.shop_world import ORDER

pytestmark = pytest.mark.slow


@pytest.mark.fault_matrix(ORDER, every=9)
def test_an_order_leaves_the_shop_consistent(fault_case: MatrixCase) -> None:
    """S2 to S6, S8, S10, S12, L1; an order is atomic."""
    result = fault_case.run()

    assert not result.warnings


@pytest.mark.fault_matrix(TRANSFER, every=9)
def test_a_transfer_conserves_money(fault_case: MatrixCase) -> None:
    """S2 to S6, S8, S10, S12, L1."""
    fault_case.run()
