"""The soak test's audit counts each kind of failure."""

import pytest

from tests.verification.soak.audit import audit

pytestmark = pytest.mark.unit


def test_each_kind_of_failure_is_counted():
    outcomes = {
        "sale-1": ("unknown", "DeadLetter"),
        "sale-10": ("unknown", "DeadLetter"),
        "sale-2": ("good", "Committed"),
        "sale-3": ("good", "Compensated"),
    }
    runs = "sale-1 hold\nsale-10 hold\nsale-2 hold\nsale-2 hold\nsale-2 pay\n"
    log = "INFO:amends:dead letter opened sale-1\nWARNING:amends:retrying sale-1\nWARNING:amends:dead letter sale-10"
    figures, wrong = audit(outcomes, runs, log)
    assert figures == {"sagas": 4, "repeated": 1, "needless_rollbacks": 1, "unannounced": 1}
    assert wrong == ["sale-3 with a good card ran [] and ended as Compensated"]
