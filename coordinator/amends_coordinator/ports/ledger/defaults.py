"""Decides what a registration does to the default version of a definition, and what the audit log records."""

import json
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple

from amends_coordinator.core.model.ids import DefinitionVersion
from amends_coordinator.core.model.plan import StoredDefinition
from amends_coordinator.ports.ledger.records import AuditEntry

KEPT_WORKERS = 100

OPERATOR = "role:operator"
"""The owner of a default version that an operator chose. No principal has this name."""


class DefaultVersion(NamedTuple):
    """A name's default version. `owner` is `OPERATOR`, an initiator's name, or empty if it was not authenticated."""

    version: DefinitionVersion
    owner: str


class DefaultChange(NamedTuple):
    """Whether the registered version becomes the default, and the entry to write in the same transaction."""

    becomes_default: bool
    audit: AuditEntry | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Registrant:
    """Who registers a definition.

    Attributes:
        owner: See `DefaultVersion`.
        audit: The entry to write if anything changes. `change` fills in its details.
        may_replace: False if the default version must stay as it is.
        worker_id: The worker that runs this version, as in `Registry.live_workers`. Empty for a client.
    """

    owner: str = ""
    audit: AuditEntry | None = None
    may_replace: bool = True
    worker_id: str = ""

    def added_to(self, worker_ids: Iterable[str]) -> list[str]:
        """Return the latest workers of a version, with this one first."""
        return list(dict.fromkeys(filter(None, (self.worker_id, *worker_ids))))[:KEPT_WORKERS]

    def change(
        self, definition: StoredDefinition, current: DefaultVersion | None, *, is_new: bool, wants_default: bool
    ) -> DefaultChange:
        """Decide inside the transaction, because an operator may have chosen `current` since the API checked it."""
        # An empty owner means that authentication is off, so the registrant may be an operator too.
        is_protected = current is not None and current.owner == OPERATOR and self.owner not in ("", OPERATOR)
        is_allowed = current is None or (self.may_replace and not is_protected)
        becomes_default = wants_default and is_allowed and current != DefaultVersion(definition.version, self.owner)

        # Without authentication every SDK client registers its sagas, so only a replaced default is worth an entry.
        replaces = becomes_default and current is not None and current.version != definition.version
        is_authenticated_change = bool(self.owner) and (is_new or becomes_default)
        if self.audit is None or not (replaces or is_authenticated_change):
            return DefaultChange(becomes_default, None)

        details = {
            "name": definition.name,
            "version": definition.version,
            "made_default": becomes_default,
            "previous_default": "" if current is None else current.version,
        }
        return DefaultChange(becomes_default, replace(self.audit, details=json.dumps(details)))


ANONYMOUS = Registrant()
