"""Short runs of the throughput and growth benchmarks, and the report of their output."""

import pytest

from benchmarks import bench, bench_growth, bench_peers, lock_queues, report
from benchmarks.measuring import Measured, Rounds, lines_of
from benchmarks.testbed import running

MAGNITUDE = 0.02
"""A saga that costs fifty times its calls is a fault on any machine."""


@pytest.mark.exhaustive
async def test_bench_measures_sagas_against_bare_calls():
    figures = await bench.measure(in_flight=16, seconds=0.2, rounds=1, starts=1, postgres=False)
    for variant in ("unary", "cpu_unary", "stream", "compensated", "client_driven"):
        assert figures[f"ratio_{variant}_vs_bare_16"] > MAGNITUDE
    assert figures["ratio_postgres_vs_bare_16"] == "missing"
    assert MAGNITUDE < figures["latency_stream_vs_unary_quiet"] < 1 / MAGNITUDE


@pytest.mark.exhaustive
async def test_lock_queues_are_compared_by_length():
    async with running() as testbed:
        figures = await lock_queues.measure(testbed, waiters=100, backlog=100, rounds=1, postgres=False)
    assert MAGNITUDE < figures["lock_hand_over_long_beside_backlog_vs_short"] < 1 / MAGNITUDE


@pytest.mark.exhaustive
async def test_growth_measures_waiting_sagas():
    options = bench_growth.arguments().parse_args(["--parts=waiting", "--waiting=200", "--seconds=0.1"])
    figures = await bench_growth.measure(options)
    assert figures["rss_growth_mib_200_waiting"] < 64
    assert figures["ratio_200_waiting"] > MAGNITUDE


@pytest.mark.exhaustive
async def test_the_tutorials_form_is_measured_with_both_kinds_of_step():
    figures = await bench_peers.measure_transactions(seconds=0.2, rounds=1, sources=[])
    if not figures:
        pytest.skip("PostgreSQL is missing")
    assert MAGNITUDE < figures["amends_blocking_per_s_32"] / figures["amends_async_per_s_32"] < 1 / MAGNITUDE
    assert MAGNITUDE < figures["ratio_blocking_vs_previous"] < 1 / MAGNITUDE
    assert figures["amends_blocking_database_ms"] > 0
    assert figures["amends_blocking_commits"] > 3  # Each step commits once.


async def test_restate_never_runs_outside_a_network_namespace():
    with pytest.raises(bench_peers.MissingPeerError, match="network namespace"):
        await bench_peers.restate(None)


def test_missing_peer_is_reported_as_missing():
    rounds = Rounds(
        postgres_stream=[Measured(6, 6, 1)], postgres_client_driven=[Measured(4, 4, 2)], dbos=[Measured(2, 2, 3)]
    )
    figures = bench_peers.report(rounds, rounds, 64)

    assert figures["ratio_vs_dbos"] == 3
    assert figures["ratio_vs_restate"] == "missing"
    assert figures["ratio_client_driven_vs_dbos"] == 2
    assert figures["latency_client_driven_vs_dbos"] == pytest.approx(2 / 3)

    saved = report.parse(lines_of(figures))
    everything = dict.fromkeys(report.BENCHMARKS, saved)
    page = report.render(report.PAGE.read_text(), everything)
    assert "| amends, PostgreSQL, call streams | 6.00 | 1.00 |" in page
    assert "| amends, PostgreSQL, client-driven, call streams | 4.00 | 2.00 |" in page
    assert "| Restate (missing), unary calls | (missing) | (missing) |" in page
    assert report.render(page, everything) == page


def test_report_keeps_the_results_of_a_benchmark_that_has_not_run():
    before = report.PAGE.read_text()
    rounds = Rounds(postgres_function=[Measured(6, 6, 1)], previous=[Measured(4, 4, 1)])

    after = report.render(before, {"bench-peers": report.parse(lines_of(bench_peers.report(rounds, rounds, 64)))})

    assert "| 1.50 | (missing) | (missing) |" in after
    assert after.partition("`make bench` (")[2] == before.partition("`make bench` (")[2] != ""


async def test_turn_of_a_slow_system_lasts_several_waves():
    lengths_s = []

    async def load(in_flight, seconds):
        lengths_s.append(seconds)
        return Measured(in_flight, 1, p50_ms=1_000)

    await Rounds().run({"slow": bench_peers.in_waves(load)}, in_flight=32, seconds=0.5, rounds=2)

    assert lengths_s == [0.5, bench_peers.WAVES, bench_peers.WAVES]


def test_figure_is_published_with_the_range_of_its_rounds():
    ours, theirs = ([Measured(1, per_s, 9.0) for per_s in rates] for rates in ((480, 540, 450), (400, 300, 300)))
    rounds = Rounds(postgres_stream=ours, restate=theirs)
    saved = report.parse(lines_of(bench_peers.report(rounds, rounds, 64)))
    page = report.render(report.PAGE.read_text(), {"bench-peers": saved})
    assert "| amends, PostgreSQL, call streams | 480 (450 to 540) |" in page
    assert "| Call streams | 1.50 (1.20 to 1.80) | missing |" in page
