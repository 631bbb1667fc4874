"""Derives the values of `saga.uuid()`, and renews them after an operator's rewind.

A function passes a UUID as the `request_id` of `CreateDisk`. A rewind deletes that disk, and repeats the step. With the
old UUID, the provider would drop the request as a duplicate, and the saga would commit without a disk.

A step that stays may have used any UUID from before it. So a new *series* begins with the first UUID after the last of
those steps. A patch marks that place, and every later rewind retires the patch. An undone step may have its request id
from before that place, so the coordinator adds a series of its own for those UUIDs, such as `amends_uuids_1_only_2_5`.
"""

import re
from functools import cached_property
from uuid import UUID

from amends._functions.runs.replaying_run import Run
from amends._protocol.keys import function_uuid
from amends._protocol.saga_functions import REWOUND_PATCH, SERIES_PATCH
from amends.v1.saga_service_pb2 import Patch

_LISTED = re.compile(rf"{SERIES_PATCH}(\d+)_only_(.+)")


class Uuids:
    """The UUIDs of one run."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._count = 0
        self._series = 0

    @cached_property
    def _listed_series(self) -> dict[int, int]:
        """The coordinator's latest series for each call that it has listed, by the call's number."""
        matches = filter(None, map(_LISTED.fullmatch, self._run.coordinator.retired_patches))
        return dict(sorted((int(number), int(match[1])) for match in matches for number in match[2].split("_")))

    def next(self) -> UUID:
        self._count += 1
        retired = self._run.coordinator.retired_patches
        newest = sum(name.startswith(SERIES_PATCH) for name in retired) + 1

        for series in range(self._series + 1, newest + 1):
            name = f"{SERIES_PATCH}{series}_{self._count}"
            may_begin = series == newest and REWOUND_PATCH in retired
            if name in retired or (may_begin and self._run.is_patched(Patch(name=name))):
                self._series = series

        latest = max(self._series, self._listed_series.get(self._count, 0))
        return function_uuid(self._run.saga_id, self._run.coordinator.create_time_us, self._count, latest)
