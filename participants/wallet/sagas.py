"""The wallet's sagas: a transfer to another account, and a payout to a bank."""

from dataclasses import dataclass
from datetime import timedelta

from amends import CompensationFailurePolicy, Retry, Saga, is_one_of
from wallet.accounts import Amount, credit, debit, refund
from wallet.payments import charge, pay_out

FEE_CENTS = 25


@dataclass
class Transfer:
    source: str
    target: str
    cents: int
    card: str


@dataclass
class Payout:
    account: str
    iban: str
    cents: int


@dataclass
class PayoutEvent:
    reference: str
    status: str


# The fee cannot be undone, so it comes last, and a declined card takes the credit back. The lock keeps the recipient
# from spending that credit meanwhile. HALT refunds the sender only after the credit has been taken back.
transfer = Saga(
    "transfer",
    input=Transfer,
    timeout=timedelta(minutes=5),
    compensation_failure_policy=CompensationFailurePolicy.HALT,
)
transfer.lock("account", transfer.input.source, transfer.input.target)
transfer.step("debit", debit(transfer.input.source, transfer.input.cents))
transfer.step("credit", credit(transfer.input.target, transfer.input.cents))
transfer.pivot("fee", charge(transfer.input.card, FEE_CENTS))

# A saga keeps its locks until it ends, and a payout waits for the bank. So only this short child locks the account.
withdrawal = Saga("withdrawal", input=Amount, timeout=timedelta(minutes=5))
withdrawal.lock("account", withdrawal.input.account)
withdrawal.step("debit", debit(withdrawal.input.account, withdrawal.input.cents))

# HALT keeps the customer from getting a refund for a payment that could not be cancelled.
payout = Saga("payout", input=Payout, compensation_failure_policy=CompensationFailurePolicy.HALT)
payout.step(
    "withdraw",
    withdrawal.bind(Amount)(account=payout.input.account, cents=payout.input.cents),
    compensation=refund(payout.input.account, payout.input.cents),
)
payout.step(
    "order",
    pay_out(payout.input.iban, payout.input.cents),
    compensation_retry=Retry(maximum_refusal_count=1),  # "Already paid" is final, so call for an operator at once.
)
settlement = payout.wait_for(
    "settlement",
    PayoutEvent,
    timeout=timedelta(minutes=30),
    until=lambda event: is_one_of(event.status, "paid"),
    rejected_if=lambda event: is_one_of(event.status, "declined"),
)
