"""Follows the billing example's README. CI runs its demo in its own stage."""

import re
import shutil
import signal

import pytest

from tests.support.docs.pages import CHECKOUT, blocks, commands, matches
from tests.support.waiting import eventually_blocking

BILLING = CHECKOUT / "participants" / "billing"
README = BILLING / "README.md"
FAULT_CASES = [
    "renewal/amends_run/action/replayed",
    "renewal/due/sleep/killed-while-sleeping",
    "renewal/read_bill/action/abort-after",
    "renewal/charge/action/abort-during",
    "renewal/charge/action/lost-then-rejected",
    "renewal/charge/action/killed-after-effect",
    "renewal/charge/action/reply-always-lost",
    "renewal/extend/action/duplicate-later",
    "renewal/extend/action/participant-dies-before-commit",
    "renewal/cancelled/no-fault",
    "payout/claim_payments/compensation/reply-lost",
    "payout/transfer/action/reply-always-lost",
]


@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
def test_readme_commands_print_what_it_shows(terminal):
    def repeat_until_shown(command, shown):
        eventually_blocking(lambda: matches(shown, terminal.run(command)), what=command, bound_s=60)

    serve_provider, serve_billing = blocks(README, "sh")[0].replace(" &", "").splitlines()
    terminal.environment["BILLING_PROVIDER_URL"] = f"http://{terminal.address(7300)}"
    terminal.start(serve_provider).wait_for("listening on")
    billing = terminal.start(serve_billing)
    billing.wait_for("Uvicorn running on")

    for command, shown in commands(README):
        repeat_until_shown(command, shown)

    terminal.run(re.findall(r"`(amends check .*?)`", README.read_text("utf-8"))[0])

    billing.process.send_signal(signal.SIGINT)
    billing.finish()


@pytest.mark.sampled(1)
@pytest.mark.timeout(300)
@pytest.mark.parametrize("saga", ["renewal", "payout"])
def test_fault_matrices_pass(terminal, saga):
    options = " ".join(f"--case {case}" for case in FAULT_CASES if case.startswith(saga))
    job = terminal.start(f"python -m amends.testing billing.test_faults:{saga.upper()} {options}")
    output = job.finish(bound_s=280)

    assert "skipped" not in output
    assert "warning:" not in output


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
def test_declined_card_matrix_passes(terminal):
    faults = ("signal-early", "signal-late", "signal-repeated")
    options = " ".join(f"--case renewal/card_updated-1/signal/{fault}" for fault in faults)
    job = terminal.start(f"python -m amends.testing billing.test_faults:DECLINED {options}")
    output = job.finish(bound_s=280)

    assert "skipped" not in output
    assert "warning:" not in output
