"""Reads the coordinator's offers, which say what can be done with a dead letter or a saga.

The CLI and the console have no rules of their own for that. A command is named as in `Offer.Command`, such as "RETRY".
"""

from collections.abc import Sequence

from amends.cli.operator.letter_groups import LetterGroup
from amends.v1.saga_pb2 import DeadLetter, Offer, Saga

RESOLUTIONS = ("HAPPENED", "DID_NOT_HAPPEN", "UNDONE_BY_HAND")
_IN_A_FORM = (Offer.CONDITION_NONE, Offer.CONDITION_FORCED, Offer.CONDITION_RESPONSE)


def offer_of(subject: DeadLetter | Saga, command: str) -> Offer:
    """Return an empty offer if the coordinator was not asked."""
    number = Offer.Command.Value(f"COMMAND_{command}")
    return next((offer for offer in subject.offers if offer.command == number), Offer())


def offered(subject: DeadLetter | Saga, *commands: str) -> list[str]:
    """Return those of the commands that the coordinator would accept from a form with all their options."""
    return [command for command in commands if offer_of(subject, command).condition in _IN_A_FORM]


def repairs(subject: DeadLetter | LetterGroup) -> list[str]:
    """Return "retry" and "resolve", as far as they work. A group has the offers of a few of its dead letters."""
    conditions = _IN_A_FORM
    if isinstance(subject, LetterGroup):  # A bulk run waits for the right order, but it has no response to give.
        conditions = (Offer.CONDITION_NONE, Offer.CONDITION_FORCED, Offer.CONDITION_LATER)
    accepted = (offer for offer in subject.offers if offer.condition in conditions)
    return sorted({"retry" if offer.command == Offer.COMMAND_RETRY else "resolve" for offer in accepted}, reverse=True)


def bulk_refusals(letters: Sequence[DeadLetter], command: str, *, forced: bool = False) -> dict[str, str]:
    """Return why a bulk run would be refused, by dead letter id. A dead letter without offers counts as accepted."""
    offers = [(letter, offer_of(letter, command)) for letter in letters]
    refused = [
        (letter, offer)
        for letter, offer in offers
        if offer.refusal and not (forced and offer.condition == Offer.CONDITION_FORCED)
    ]

    # A saga's compensations are accepted one after the other, provided that the run includes the first.
    refused_ids = {letter.dead_letter_id for letter, _ in refused}
    moving_ids = {letter.saga_id for letter in letters if letter.dead_letter_id not in refused_ids}
    return {
        letter.dead_letter_id: offer.refusal
        for letter, offer in refused
        if not (offer.condition == Offer.CONDITION_LATER and letter.saga_id in moving_ids)
    }
