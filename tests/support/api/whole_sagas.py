"""Maps a saga as one message. The coordinator serializes the same content in parts."""

from amends_coordinator.grpc_api.mapping import intent_message, saga_with_dead_letters
from amends_coordinator.grpc_api.reflection.unreadable_payloads import show_as_bytes


def saga_with_rows(stored, definition, *, ledger_name):
    message = saga_with_dead_letters(stored, definition)
    message.intents.extend(intent_message(stored, each, definition, ledger_name) for each in stored.saga.intents)
    return show_as_bytes(message, definition)
