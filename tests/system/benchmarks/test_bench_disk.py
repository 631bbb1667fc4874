"""Smoke test of the disk benchmark."""

import pytest

from benchmarks.bench_disk import measure
from benchmarks.testbed import has_postgres


@pytest.mark.exhaustive
@pytest.mark.timeout(480)
async def test_purged_saga_is_small_and_a_deleted_one_takes_no_space() -> None:
    figures = await measure(sagas=300, wal_sagas=20)
    for kind in ("sqlite", "postgresql") if has_postgres() else ("sqlite",):
        ended, purged, deleted, wal = (
            figures[f"{name}_bytes_{kind}"] for name in ("ended", "purged", "deleted", "wal")
        )
        assert 4 * deleted < purged < ended / 2 < 2_500
        assert wal > ended
