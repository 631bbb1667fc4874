"""After a rewind, the repeated steps have new request ids, and the steps that stay have their old ones."""

import asyncio
from dataclasses import dataclass, field
from datetime import timedelta
from operator import attrgetter
from uuid import NAMESPACE_URL, uuid5

import pytest
from google.protobuf.wrappers_pb2 import StringValue
from sqlalchemy.orm import Session

from amends import Compensated, Guarantee, Retry, RetryRefusedError, RunningSaga, Saga, Service, Signal
from amends.v1.operator_service_pb2 import ListDeadLettersRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.saga_pb2 import Offer
from tests.system.sagas.repairs.trips import (
    REPAIR,
    assert_clean_commit,
    book,
    open_letters,
    outcome,
    pay,
    refusal,
    rehearsed,
    retry,
    sessions,
    shown,
    start_and_stop,
    trouble,
)

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

cloud = Service("repair.Cloud", barrier=False)
request_ids = []
disks = set()


@pytest.fixture(autouse=True)
def empty_cloud():
    request_ids.clear()
    disks.clear()


@dataclass
class Order:
    number: str
    password: str | None = field(default=None, repr=False)


@cloud.step(guarantee=Guarantee.KEY)
async def create_disk(name: str, request_id: str) -> None:
    """Like a provider's API, this drops a request whose id it knows."""
    if request_id not in request_ids:
        disks.add(name)
    request_ids.append(request_id)


@create_disk.compensate
async def delete_disk(name: str) -> None:
    disks.remove(name)


@cloud.step(guarantee=Guarantee.KEY)
async def copy_image(request_id: str) -> None:
    request_ids.append(request_id)
    if "lost reply" in trouble:
        raise ConnectionError


@cloud.saga(**REPAIR)
async def machine(saga: RunningSaga) -> None:
    for name in ("boot", "data", "swap"):
        await saga.call(name, create_disk(name, str(saga.uuid())))
        await saga.sleep("attach", timedelta(minutes=1))  # Each sleep ends a run, so the next one replays the UUIDs.
    await saga.pivot(pay())


@cloud.saga(**REPAIR)
async def mirror(saga: RunningSaga) -> None:
    await asyncio.gather(*(saga.call(name, create_disk(name, str(saga.uuid()))) for name in ("left", "right")))
    await saga.pivot(pay())


@cloud.saga(**REPAIR)
async def backup(saga: RunningSaga) -> None:
    await saga.call(book("room"))
    await saga.call("copy", copy_image(str(saga.uuid())), compensation=False, retry=Retry(maximum_attempts=1))


@cloud.saga(**REPAIR)
async def numbered(saga: RunningSaga, order: str) -> None:
    await saga.call("disk", create_disk("boot", order))
    await saga.pivot(pay())


@cloud.saga(**REPAIR)
async def guarded(saga: RunningSaga, order: str) -> None:
    async with saga.savepoint():
        await saga.call("disk", create_disk("boot", order))
        await saga.call(book("room"))


@cloud.saga(**REPAIR)
async def risky(saga: RunningSaga, order: Order) -> None:
    await saga.call("disk", create_disk("boot", order.number))
    await saga.call("data", create_disk("data", f"{order.number}-data"))
    await saga.pivot(pay())


metered_cloud = Service("repair.MeteredCloud", barrier=sessions)


@metered_cloud.transaction
def rent_disk(session: Session, request_id: str) -> None:
    """Its table has a unique request id, so it drops a repeat that the barrier lets through."""
    if request_id not in request_ids:
        disks.add("boot")
    request_ids.append(request_id)


@rent_disk.compensate
def return_disk(session: Session) -> None:
    disks.remove("boot")


@cloud.saga(**REPAIR)
async def rental(saga: RunningSaga, order: str) -> None:
    await saga.call("disk", rent_disk(order))
    await saga.pivot(pay())


def declared(name, request_id_of):
    saga = Saga(name, input=StringValue, **REPAIR)
    saga.step("disk", create_disk("boot", request_id_of(saga)))
    saga.pivot("pay", pay())
    return saga(StringValue(value="order-1"))


@pytest.mark.parametrize(
    "call",
    [
        numbered("order-1"),
        numbered(str(uuid5(NAMESPACE_URL, "order-1"))),
        declared("by_id", attrgetter("id")),
        rental("order-1"),
    ],
    ids=["function", "uuid-of-the-order", "declared", "barrier"],
)
@rehearsed(cloud, metered_cloud)
async def test_rewind_that_would_repeat_a_request_id_is_refused(rehearsal, call):
    handle, _ = await start_and_stop(rehearsal, call, "refuse pay")

    with pytest.raises(RetryRefusedError, match="has sent its own request_id"):
        await handle.retry("again", from_steps=["disk"])

    await retry(rehearsal)
    await assert_clean_commit(handle)
    assert disks == {"boot"}


@rehearsed(cloud)
async def test_dead_letter_retry_that_would_repeat_a_request_id_is_refused(rehearsal):
    _, letter = await start_and_stop(rehearsal, guarded("order-1"), "refuse book room")

    problem = await refusal(rehearsal.retry(letter.dead_letter_id, reason="the room is free again"))

    assert "step disk has sent its own request_id" in problem


@rehearsed(cloud)
async def test_offers_name_a_request_id_that_a_retry_would_repeat(rehearsal):
    await start_and_stop(rehearsal, guarded("order-1"), "refuse book room")

    page = await OperatorServiceStub(rehearsal.channel).ListDeadLetters(ListDeadLettersRequest(with_offers=True))
    saga = await shown(rehearsal, with_offers=True)

    offers = {offer.command: offer for offer in (*page.dead_letters[0].offers, *saga.offers)}
    for command in (Offer.COMMAND_RETRY, Offer.COMMAND_RETRY_SAGA):
        assert offers[command].condition == Offer.CONDITION_FORCED
        assert "step disk has sent its own request_id" in offers[command].refusal


@rehearsed(cloud)
async def test_refusal_names_everything_that_force_would_override(rehearsal):
    handle, _ = await start_and_stop(rehearsal, risky(Order("order-1", "secret")), "refuse pay")

    with pytest.raises(RetryRefusedError) as refused:
        await handle.retry("again", from_steps=["disk"], corrected=risky(Order("order-2")))

    assert "3 risks: each of the steps disk, data has sent its own request_id" in refused.value.message
    assert "password, as a masked copy would" in refused.value.message
    assert refused.value.metadata["needs"] == "forced"


@rehearsed(cloud)
async def test_forced_rewind_sends_the_request_id_of_the_corrected_input(rehearsal):
    handle, _ = await start_and_stop(rehearsal, numbered("order-1"), "refuse pay")

    await handle.retry("again", from_steps=["disk"], corrected=numbered("order-1b"), forced=True)

    await assert_clean_commit(handle)
    assert disks == {"boot"}


@pytest.mark.parametrize("reference", ["key", "key_uuid"])
@rehearsed(cloud)
async def test_declared_sagas_key_is_a_new_request_id_after_a_rewind(rehearsal, reference):
    handle, _ = await start_and_stop(rehearsal, declared("by_key", attrgetter(reference)), "refuse pay")

    await retry(rehearsal, from_steps=["disk"])

    await assert_clean_commit(handle)
    assert disks == {"boot"}


@cloud.step(guarantee=Guarantee.KEY)
async def post_disk(body: dict[str, str]) -> None:
    disks.add(body["name"])


@post_disk.compensate
async def remove_disk(body: dict[str, str]) -> None:
    disks.remove(body["name"])


@cloud.saga(**REPAIR)
async def posted(saga: RunningSaga) -> None:
    await saga.call("disk", post_disk({"name": "boot", "Idempotency-Key": "order-1"}))
    await saga.pivot(pay())


@cloud.step(guarantee=Guarantee.KEY)
async def remove_server() -> None:
    disks.remove("boot")


@cloud.saga(timeout=timedelta(hours=1))
async def server(saga: RunningSaga, request_id: str) -> None:
    own_ids = {"own uuid": str(saga.uuid()), "own id": saga.saga_id}
    await saga.call(create_disk("boot", own_ids.get(request_id, request_id)))
    await saga.call(book("rack"))


@cloud.saga(timeout=timedelta(hours=1))
async def cluster(saga: RunningSaga, request_id: str) -> None:
    await saga.call(server(request_id), compensation=remove_server())


@cloud.saga(**REPAIR)
async def hosting(saga: RunningSaga, request_id: str, is_nested: bool = False) -> None:
    request_id = str(saga.uuid()) if request_id == "parent's uuid" else request_id
    await saga.call(book("room"))
    await saga.call("disk", (cluster if is_nested else server)(request_id), compensation=remove_server())
    await saga.pivot(pay())


FAILURES = pytest.mark.parametrize(
    ("cause", "from_steps"), [("refuse pay", ["disk"]), ("refuse book rack", [])], ids=["committed", "rolled-back"]
)


@rehearsed(cloud)
async def test_request_id_in_a_dictionary_is_refused(rehearsal):
    await start_and_stop(rehearsal, posted(), "refuse pay")

    assert "has sent its own Idempotency-Key" in await refusal(retry(rehearsal, from_steps=["disk"]))


@FAILURES
@pytest.mark.parametrize("is_nested", [False, True], ids=["child", "grandchild"])
@rehearsed(cloud)
async def test_repeat_of_a_childs_request_id_is_refused(rehearsal, cause, from_steps, is_nested):
    await start_and_stop(rehearsal, hosting("order-1", is_nested), cause)

    assert "step disk has a child that has sent its own" in await refusal(retry(rehearsal, from_steps=from_steps))


@rehearsed(cloud)
async def test_dead_letter_and_offers_name_a_childs_request_id(rehearsal):
    _, letter = await start_and_stop(rehearsal, hosting("order-1"), "refuse book rack")

    offers = {offer.command: offer for offer in (await shown(rehearsal, with_offers=True)).offers}

    assert offers[Offer.COMMAND_RETRY_SAGA].condition == Offer.CONDITION_FORCED
    assert "its own request_id" in await refusal(rehearsal.retry(letter.dead_letter_id, reason="the rack is free"))


@FAILURES
@pytest.mark.parametrize("request_id", ["own uuid", "own id", "parent's uuid"])
@rehearsed(cloud)
async def test_repeated_child_gets_a_new_request_id(rehearsal, cause, from_steps, request_id):
    handle, _ = await start_and_stop(rehearsal, hosting(request_id, is_nested=True), cause)

    await retry(rehearsal, from_steps=from_steps)

    await assert_clean_commit(handle)
    assert disks == {"boot"}


@FAILURES
@pytest.mark.parametrize("reference", ["key", "key_uuid"])
@rehearsed(cloud)
async def test_child_may_send_the_key_of_its_declared_parent(rehearsal, cause, from_steps, reference):
    saga = Saga("parent", input=StringValue, **REPAIR)
    saga.step("disk", server(getattr(saga, reference)), compensation=remove_server())
    saga.pivot("pay", pay())
    handle, _ = await start_and_stop(rehearsal, saga(StringValue()), cause)

    await retry(rehearsal, from_steps=from_steps)

    await assert_clean_commit(handle)
    assert disks == {"boot"}


accepted = Signal("accepted")


@cloud.saga(signals=[accepted], **REPAIR)
async def invitation(saga: RunningSaga, note: str) -> None:
    await saga.call(book("room"))
    token = saga.uuid()
    saga.set_label("token", str(token))
    await saga.receive(accepted, key=token)


@cloud.saga(**REPAIR)
async def volume(saga: RunningSaga, room: str) -> None:
    await saga.call(book(room))
    await saga.call(create_disk("data", str(saga.uuid())))
    await saga.pivot(pay())


@rehearsed(cloud)
async def test_each_rewind_renews_the_request_ids_of_only_its_own_steps(rehearsal):
    handle, _ = await start_and_stop(rehearsal, machine(), "refuse pay")
    trouble.add("refuse pay")
    for number, step in enumerate(["data", "swap", "boot", "swap", "swap"]):
        await retry(rehearsal, from_steps=[step], request_id=str(number))
        (letter,) = await open_letters(rehearsal)

        assert letter.step == "pay"
        assert disks == {"boot", "data", "swap"}

    trouble.clear()
    await retry(rehearsal)
    await assert_clean_commit(handle)
    assert len(set(request_ids)) == len(request_ids) == 11


@rehearsed(cloud)
async def test_parallel_steps_that_are_all_repeated_get_new_request_ids(rehearsal):
    handle, _ = await start_and_stop(rehearsal, mirror(), "refuse pay")

    await retry(rehearsal, from_steps=["left", "right"])

    await assert_clean_commit(handle)
    assert disks == {"left", "right"}


@pytest.mark.parametrize("step", ["left", "right"])
@rehearsed(cloud)
async def test_one_of_two_parallel_steps_gets_a_new_request_id_by_itself(rehearsal, step):
    handle, _ = await start_and_stop(rehearsal, mirror(), "refuse pay")

    await retry(rehearsal, from_steps=[step])

    await assert_clean_commit(handle)
    assert disks == {"left", "right"}


@cloud.saga(**REPAIR)
async def planned(saga: RunningSaga) -> None:
    boot_id, data_id = saga.uuid(), saga.uuid()
    await saga.call(book("room"))
    await saga.call("boot", create_disk("boot", f"boot-{boot_id}"))
    await saga.sleep("attach", timedelta(minutes=1))
    await saga.call("data", create_disk("data", data_id.hex))
    await saga.pivot(pay())


@rehearsed(cloud)
async def test_request_id_that_was_drawn_before_a_step_that_stays_is_renewed(rehearsal):
    handle, _ = await start_and_stop(rehearsal, planned(), "refuse pay")
    trouble.add("refuse pay")
    for number, step in enumerate(["data", "boot", "data", "book", "data"]):
        await retry(rehearsal, from_steps=[step], request_id=str(number))
        (letter,) = await open_letters(rehearsal)

        assert letter.step == "pay"
        assert disks == {"boot", "data"}

    trouble.clear()
    await retry(rehearsal)
    await assert_clean_commit(handle)
    assert len(set(request_ids)) == len(request_ids) == 9


@cloud.saga(**REPAIR)
async def referenced(saga: RunningSaga) -> None:
    reference = saga.uuid()
    await saga.call(book(f"room {reference}"))
    await saga.call("disk", create_disk("boot", f"{reference}-disk"))
    await saga.pivot(pay())


@rehearsed(cloud)
async def test_request_id_whose_uuid_a_step_that_stays_has_sent_is_refused(rehearsal):
    handle, _ = await start_and_stop(rehearsal, referenced(), "refuse pay")

    assert "Add --from book, which has the same UUID" in await refusal(retry(rehearsal, from_steps=["disk"]))

    await retry(rehearsal, from_steps=["book"])
    await assert_clean_commit(handle)
    assert disks == {"boot"}


@cloud.saga(**REPAIR)
async def coded(saga: RunningSaga) -> None:
    request_id, code = saga.uuid(), saga.uuid().hex[:6]
    await saga.call(book(f"room {code}"))
    await saga.call("disk", create_disk("boot", str(request_id)))
    await saga.pivot(pay())


@rehearsed(cloud)
async def test_later_uuid_of_a_step_that_stays_keeps_its_value(rehearsal):
    handle, _ = await start_and_stop(rehearsal, coded(), "refuse pay")

    await retry(rehearsal, from_steps=["disk"])

    await assert_clean_commit(handle)
    assert disks == {"boot"}


@cloud.step(guarantee=Guarantee.KEY)
async def release_disk(request_id: str) -> None:
    if request_id not in request_ids:
        disks.remove("boot")
    request_ids.append(request_id)


@cloud.saga(**REPAIR)
async def leased(saga: RunningSaga, undo_id: str = "") -> None:
    undo_id = undo_id or str(saga.uuid())
    await saga.call(book("room"))
    await saga.call("disk", create_disk("boot", str(saga.uuid())), compensation=release_disk(undo_id))
    await saga.pivot(pay())


@rehearsed(cloud)
async def test_second_compensation_gets_a_new_request_id(rehearsal):
    handle, _ = await start_and_stop(rehearsal, leased(), "refuse pay")
    trouble.add("refuse pay")
    await retry(rehearsal, from_steps=["disk"])
    await open_letters(rehearsal)
    assert disks == {"boot"}

    await handle.abort("the customer has left")

    assert isinstance(await outcome(handle), Compensated)
    assert disks == set()


@rehearsed(cloud)
async def test_fixed_request_id_of_a_compensation_is_refused(rehearsal):
    await start_and_stop(rehearsal, leased("undo-1"), "refuse pay")

    problem = await refusal(retry(rehearsal, from_steps=["disk"]))

    assert "step disk has a compensation with its own request_id" in problem


@cloud.step(guarantee=Guarantee.KEY)
async def order_disk(order: str) -> str:
    return f"disk of {order}"


@cloud.saga(**REPAIR)
async def echoed(saga: RunningSaga, order: str) -> None:
    await saga.call("disk", order_disk(order), compensation=release_disk(order))
    await saga.pivot(pay())


@rehearsed(cloud)
async def test_fixed_request_id_of_a_compensation_is_refused_although_the_response_repeats_it(rehearsal):
    await start_and_stop(rehearsal, echoed("order-1"), "refuse pay")

    assert "has a compensation with its own request_id" in await refusal(retry(rehearsal, from_steps=["disk"]))


@rehearsed(cloud)
async def test_a_step_that_keeps_its_key_keeps_its_request_id(rehearsal):
    handle, _ = await start_and_stop(rehearsal, backup(), "refuse book room")
    trouble.add("lost reply")
    await retry(rehearsal)
    await open_letters(rehearsal)
    trouble.clear()

    await retry(rehearsal, from_steps=["copy"])

    await assert_clean_commit(handle)
    assert len(request_ids) == 2
    assert len(set(request_ids)) == 1


@rehearsed(cloud)
async def test_a_corrected_input_that_repeats_no_step_keeps_the_key_of_an_open_wait(rehearsal):
    handle, _ = await start_and_stop(rehearsal, invitation("Hlelo"), "refuse book room")
    await retry(rehearsal)
    await asyncio.sleep(60)
    token = (await rehearsal.client.get("o")).labels["token"]

    await rehearsal.retry_saga("o", corrected=invitation("Hello"))
    await asyncio.sleep(60)
    await rehearsal.client.signal(invitation, accepted, key=token, event_id="1")

    await assert_clean_commit(handle)


@rehearsed(cloud)
async def test_a_request_id_is_renewed_although_a_mismatch_has_needed_a_second_correction(rehearsal):
    handle, _ = await start_and_stop(rehearsal, volume("room"), "refuse pay")
    await rehearsal.retry_saga("o", from_steps=["create_disk"], corrected=volume("suite"))
    await open_letters(rehearsal)

    await rehearsal.retry_saga("o", corrected=volume("room"))

    await assert_clean_commit(handle)
    assert disks == {"data"}
