"""Today's filters find the sagas that a release stored before it had those filters."""

import pytest

pytestmark = [pytest.mark.compatibility, pytest.mark.slow]


async def listed(node, **filters):
    return {saga.saga_id async for saga in node.client.list(**filters)}


async def test_family_that_a_release_stored_is_listed_by_its_parent(ledger_url, restore, upgraded_node):
    """The saga "p" has committed with its child."""
    restore("0.3.0", "family", ledger_url)

    async with upgraded_node(ledger_url) as node:
        assert await listed(node, parent="p") == {"p~go"}
        assert await listed(node, without_parent=True) == {"p"}


async def test_failures_that_a_release_stored_can_be_filtered(ledger_url, restore, upgraded_node):
    """The saga "late" has timed out while no participant served its step, and so has the child of "parent"."""
    restore("0.5.0", "timeouts", ledger_url)

    async with upgraded_node(ledger_url) as node:
        assert await listed(node, given_up=True) == {"late", "parent"}
