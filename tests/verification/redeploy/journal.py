"""Records the values that the application's own code writes and reads, in one file for all its processes."""

import dataclasses
import json
import os
from pathlib import Path

from pydantic import BaseModel

from amends import current_step
from tests.support.waiting import pause

FOLDER = "REDEPLOY_FOLDER"
GATE = "gate"
"""Until this file exists, a handler hangs if the saga's id ends with `.` and the handler's name."""
WARNINGS = "warnings"
"""The file with the signal warnings of `amends check --against`."""


def is_warned_of(version):
    """Stands for the version that a developer copies from a warning into the sender."""
    path = Path(os.environ[FOLDER], WARNINGS)
    return path.exists() and f'definition_version is "{version}"' in path.read_text()


def defaults_of(cls):
    """Return every field of a payload class, with its default or a sentinel. Other classes have no fields."""
    if issubclass(cls, BaseModel):
        return {name: each.default for name, each in cls.model_fields.items()}
    return {each.name: each.default for each in dataclasses.fields(cls)} if dataclasses.is_dataclass(cls) else {}


def _leaves(payload, prefix=""):
    for name, default in defaults_of(type(payload)).items():
        value = getattr(payload, name)
        if defaults_of(type(value)):
            yield from _leaves(value, f"{prefix}{name}.")
        else:
            yield prefix + name, (repr(value), value == default)


def record(saga_id, event, *payloads, **details):
    """Append an entry. Its `values` map each field's path to its `repr` and whether that is the default."""
    values = dict(leaf for payload in payloads for leaf in _leaves(payload))
    with Path(os.environ[FOLDER], "journal").open("a") as file:
        file.write(json.dumps({"saga": saga_id, "event": event, "values": values, **details}) + "\n")


def read(folder):
    """Return the entries of each saga."""
    sagas = {}
    for entry in map(json.loads, Path(folder, "journal").read_text().split("\n")[:-1]):
        sagas.setdefault(entry["saga"], []).append(entry)
    return sagas


def _hangs(saga_id, handler):
    return saga_id.endswith(f".{handler}") and not Path(os.environ[FOLDER], GATE).exists()


async def received(handler, *payloads):
    step = current_step()
    record(step.saga_id, handler, *payloads, key=str(step.key_uuid))
    while _hangs(step.saga_id, handler):
        await pause(0.25)


def returned(event, response):
    record(current_step().saga_id, event, response)
    return response
