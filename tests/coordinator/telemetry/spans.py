"""Checks of one saga's exported spans."""

from tests.support.telemetry.receiver import Span

CLIENT_KIND = 3


def assert_whole(spans: list[Span], saga_id: str) -> Span:
    """Check that all attempts are children within the one saga span, and return that span."""
    (root,) = [span for span in spans if span.name.startswith("saga ")]
    attempts = [span for span in spans if span is not root]
    assert root["amends.saga.id"] == saga_id
    assert all(span.parent_id == root.span_id and span.kind == CLIENT_KIND for span in attempts)
    assert all(root.start_ns <= span.start_ns <= span.end_ns <= root.end_ns for span in attempts)
    assert len({span.span_id for span in spans}) == len(spans)
    return root


def attempts_of(spans: list[Span]) -> list[str]:
    calls = [span for span in spans if "amends.attempt" in span.attributes]
    return [
        f"{span['amends.step']}/{span['amends.direction']}#{span['amends.attempt']} {span['amends.outcome']}"
        for span in calls
    ]
