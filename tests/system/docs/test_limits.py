"""The table of limits agrees with the code's constants."""

import re

from amends._operator import bulk
from amends._shared import batching, metadata, waits
from amends._shared.payloads import json as payload_json
from amends._storage.outbox.rows import HEADERS_LIMIT_BYTES, PAYLOAD_LIMIT_BYTES
from amends_coordinator.core import text
from amends_coordinator.core.model import client, plan, saga
from amends_coordinator.definitions.bindings import targets
from amends_coordinator.definitions.protobuf import fields
from amends_coordinator.definitions.validation import counts, durations, flow, step_order
from amends_coordinator.engine.memory import size_limits
from amends_coordinator.engine.settings import EngineSettings
from amends_coordinator.grpc_api import (
    errors,
    message_budget,
    read_queue,
    response_size,
    server,
    trace_context,
    validation,
)
from amends_coordinator.grpc_api.servicers import operator_service, static_requests, statistics
from amends_coordinator.settings import Settings
from tests.support.docs.pages import DOCS

PAGE = (DOCS / "reference" / "limits.md").read_text("utf-8")
UNITS = {"": 1, "KiB": 1 << 10, "MiB": 1 << 20}
DEFAULTS = Settings.model_construct()
PAYLOAD = DEFAULTS.payload_limit_bytes

LIMITS = {
    "An input, a signal or a participant's descriptors": [PAYLOAD],
    "The request of an action that can be rejected": [PAYLOAD],
    "The request of a call that must succeed": [size_limits.MUST_SUCCEED_LIMIT_BYTES],
    "A response of a participant": [PAYLOAD],
    "All payloads of a saga": [DEFAULTS.effective_saga_limit_bytes],
    "Levels of a JSON value in a Python payload": [payload_json.MAX_DEPTH],
    "Steps": [step_order.MAX_STEPS],
    "Size without descriptors": [response_size.DEFINITION_LIMIT_BYTES],
    "Timeout of a saga, a sleep or a wait for a signal": [waits.LONGEST_SAGA_US // durations.DAY_US],
    "Generations of [child sagas](definitions.md#limits-of-a-family), and descendants": [
        plan.MAX_DEPTH,
        plan.MAX_DESCENDANTS,
    ],
    "Entries in all lists, including those of descriptors": [counts.MAX_ENTRIES],
    "Items of a fan-out": [plan.MAX_ITEMS],
    "Concurrency of a fan-out": [flow.MAX_CONCURRENCY, plan.MAX_ITEMS],
    "Characters in a fan-out's name": [flow.LONGEST_FAN_OUT_NAME],
    "Names in a binding's path": [fields.LONGEST_PATH],
    "List index in a binding": [targets.MAX_INDEX],
    "`maximum_attempts` of a call": [durations.MAX_ATTEMPTS],
    "Steps of a client-driven saga": [client.MAX_STEPS, step_order.MAX_STEPS],
    "Characters in a saga id": [len(metadata.SAGA_ID.match("a" * 1_000)[0])],
    "Labels": [metadata.LABEL_COUNT_LIMIT, metadata.LABEL_VALUE_LIMIT],
    "Metadata": [metadata.METADATA_COUNT_LIMIT, metadata.METADATA_LIMIT_BYTES],
    "`baggage` and `tracestate`": [trace_context._BAGGAGE_BYTES, trace_context._TRACESTATE_BYTES],
    "Attempts kept of a call": [saga.FIRST_ATTEMPTS_KEPT, saga.LAST_ATTEMPTS_KEPT],
    "A stored error message, and its metadata": [text.TEXT_LIMIT_BYTES],
    "A request": [server.MESSAGE_LIMIT_BYTES],
    "A response": [response_size.DEFAULT_LIMIT_BYTES],
    "An error's message, and its whole status": [errors.MESSAGE_LIMIT_BYTES, errors.STATUS_LIMIT_BYTES],
    "Items in a page of any list, including the audit log": [validation.PAGE_SIZE_LIMIT],
    "Wait of one request": [validation.WAIT_DEFAULT_S],
    "Open watches on a node": [DEFAULTS.max_watchers],
    "Requests in one frame of an SDK stream": [batching.FRAME_COUNT],
    "A command's reason, and its claimed actor": [validation.REASON_LIMIT_BYTES, validation.CLAIM_LIMIT_BYTES],
    "Dead letters in a bulk command": [bulk.CONCURRENCY],
    "Holds with a target": [operator_service.HOLD_LIMIT],
    "Buckets of `GetSagaStatistics`": [statistics.MAX_BUCKETS],
    "Services of a participant": [validation.SERVICE_COUNT_LIMIT],
    "Headers of a static participant": [static_requests.HEADER_COUNT_LIMIT],
    "An event's payload, and its headers": [PAYLOAD_LIMIT_BYTES, HEADERS_LIMIT_BYTES],
}


def numbers(prose):
    found = re.findall(r"(\d+(?:,\d{3})*)(?: (KiB|MiB))?", prose)
    return [int(digits.replace(",", "")) * UNITS[unit] for digits, unit in found]


def test_table_has_the_limits_of_the_code():
    rows = re.findall(r"^\| ([^*|]+) \| ([^|]+) \|[^|]*\|$", PAGE, re.MULTILINE)[1:]
    assert {what: numbers(limit) for what, limit in rows} == LIMITS


def test_large_reads_have_the_limits_of_the_code():
    assert numbers(PAGE.partition("## Large reads")[2].partition("##")[0]) == [
        message_budget.SMALL_BYTES,
        message_budget.CAPACITY_BYTES,
        message_budget.LONGEST_SEND_S,
        read_queue.QUEUED_READS_BYTES,
    ]


def test_rehearsals_have_the_limits_of_a_coordinator():
    assert EngineSettings().saga_limit_bytes == DEFAULTS.effective_saga_limit_bytes
    assert EngineSettings().payload_limit_bytes == PAYLOAD
