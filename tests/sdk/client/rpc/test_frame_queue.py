"""How the items that wait for a stream are divided into frames."""

import pytest

from amends._protocol.batching import FRAME_COUNT, FrameQueue

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(
    ("sizes", "counts"),
    [
        ([4, 6], [2]),
        ([4, 6, 1], [2, 1]),
        ([11, 1, 11, 0], [1, 1, 1, 1]),
        ([0] * (FRAME_COUNT + 1), [FRAME_COUNT, 1]),
    ],
)
def test_frame_takes_the_leading_items_that_fit_and_at_least_one(sizes, counts):
    queue = FrameQueue()
    for number, size in enumerate(sizes):
        queue.put(number, size)
    frames = [queue.take(10) for _ in counts]
    assert [len(frame) for frame in frames] == counts
    assert [number for frame in frames for number in frame] == list(range(len(sizes)))
    assert queue.size_bytes == 0
    assert queue.take(10) == []
