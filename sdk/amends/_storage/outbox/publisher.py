"""The interface to a message broker."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from amends._storage.outbox.event import Event


class Publisher(Protocol):
    """Sends events to a broker.

    The relay calls `publish` on its event loop: concurrently for different keys, sequentially for one key.
    """

    async def publish(self, event: Event) -> None:
        """Return when the broker has stored the event durably.

        The relay may repeat an event after a crash, a timeout or a lost reply. Deduplicate by `event.event_id` if the
        broker supports it. The relay may cancel the call at any time and then treats the outcome as unknown.

        Raises:
            PublisherUnavailableError: The broker is unreachable for all events.
            Exception: The event failed or its outcome is unknown. The relay retries it before any later event with the
                same key. Prefer `PublishError` with a helpful message.
        """
        ...
