"""Commands on one saga. Each is sent once, so that the user sees when its outcome is unknown."""

from uuid import uuid4

from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass
from starlette.exceptions import HTTPException
from starlette.responses import Response

from amends._protocol.definitions.step_forms import Form, form_of
from amends._protocol.definitions.waits import answer_fields
from amends._protocol.payloads.rules import BOX, BOX_KEY, payload_form
from amends.cli.console.forms import ACTOR, confirm, retry_request
from amends.cli.console.visit import Visit
from amends.cli.operator.bulk import RESOLVE_TIMEOUT_S
from amends.cli.operator.errors import CommandError
from amends.cli.operator.filters import read_enum
from amends.cli.operator.json_input import load_json
from amends.cli.operator.payloads import pack_payload, pack_response, pool_of
from amends.errors import CoordinatorError
from amends.v1.operator_service_pb2 import ListDeadLettersRequest, MarkSagaCheckedRequest, ResolveDeadLetterRequest
from amends.v1.saga_pb2 import DeadLetter, Resolution
from amends.v1.saga_service_pb2 import AbortSagaRequest, SignalSagaRequest


async def abort(visit: Visit) -> Response:
    saga = await visit.api.get(visit.request.path_params["id"], with_offers=True)

    async def apply(reason: str) -> None:
        request = AbortSagaRequest(saga_id=saga.saga_id, reason=reason, claimed_actor=ACTOR)
        try:
            is_repeat = (await visit.api.call(visit.api.sagas.AbortSaga, request)).already_aborted
        except CoordinatorError as error:
            if error.reason != "SAGA_BUSY":
                raise
            # A stored abort is no failure, and the saga's page shows it. If its pivot has just ended, it has a result.
            if not (await visit.api.get(saga.saga_id)).abort_pending:
                await visit.api.call(visit.api.sagas.AbortSaga, request)
            is_repeat = saga.abort_pending

        if is_repeat:
            raise CommandError("The saga was already aborted, so nothing changed. The audit log has your reason.")

    return await confirm(visit, "abort", apply, back=f"/sagas/{saga.saga_id}", saga=saga)


async def mark_checked(visit: Visit) -> Response:
    saga = await visit.api.get(visit.request.path_params["id"], with_offers=True)

    async def apply(reason: str) -> None:
        request = MarkSagaCheckedRequest(saga_id=saga.saga_id, reason=reason, claimed_actor=ACTOR)
        response = await visit.api.call(visit.api.operator.MarkSagaChecked, request)
        if response.saga.check.reason != reason:
            raise CommandError("The saga was checked already, so the earlier note stays.")

    return await confirm(visit, "mark_checked", apply, back=f"/sagas/{saga.saga_id}", saga=saga)


async def signal(visit: Visit) -> Response:
    saga = await visit.api.get(visit.request.path_params["id"])
    step = visit.query.get("step", "")
    definition = await visit.api.definition(saga.definition_name, saga.added_signals.get(step, saga.definition_version))
    signal_steps = (declared for declared in definition.steps if form_of(declared) is Form.SIGNAL)
    wait = next((declared.signal for declared in signal_steps if declared.name == step), None)
    if wait is None:
        raise HTTPException(404, "The saga has no such signal.")

    kind = pool_of(definition).FindMessageTypeByName(wait.message_type)
    empty = GetMessageClass(kind)()
    answers = answer_fields(kind) if wait.single_answer else []
    for field in kind.fields:
        # Dataclass fields would be missing from the example. It has no answer, so that the operator must choose one.
        if field.has_presence and field.message_type is None and field not in answers:
            setattr(empty, field.name, field.default_value)
    fields = MessageToDict(empty, always_print_fields_with_no_presence=True)
    is_bare = payload_form(kind) == BOX  # The operator types `true`, and not the message that holds it.
    example = fields.get(BOX_KEY) if is_bare else fields
    is_text = is_bare and example == ""

    async def apply(reason: str) -> None:
        typed = visit.form.get("payload", "").strip()
        # A string needs no quotation marks. With them it is JSON, and so is `null`, which an optional string can be.
        is_plain_text = is_text and typed not in ("", "null") and not typed.startswith(('"', "{"))
        payload = pack_payload(definition, typed if is_plain_text else load_json(typed, "The payload"), signal=step)
        event_id = visit.form.get("event_id", "").strip()
        if is_bare and not event_id:
            raise CommandError("This signal needs an event id, which tells it from another with the same value.")

        request = SignalSagaRequest(
            saga_id=saga.saga_id,
            step=step,
            payload=payload,
            event_id=event_id,
            reason=reason,
            claimed_actor=ACTOR,
            request_id=uuid4().hex,
        )
        response = await visit.api.call(visit.api.sagas.SignalSaga, request)
        if response.ignored:
            raise CommandError("The step ignored this signal, because it does not match until=.")
        if response.already_received:
            raise CommandError("The saga already had this signal, so nothing changed. The audit log has your reason.")

    values = {
        "saga": saga,
        "kind": kind,
        "is_bare": is_bare,
        "is_text": is_text,
        "answers": answers,
        "example": example,
    }
    return await confirm(visit, "signal", apply, back=f"/sagas/{saga.saga_id}", **values)


async def retry(visit: Visit) -> Response:
    letter = await _open_letter(visit)
    if letter.reason == DeadLetter.REASON_FAILED and not visit.submitted:
        return visit.redirect(f"/sagas/{letter.saga_id}/retry-saga")

    async def apply(reason: str) -> None:
        request = retry_request(visit, reason, letter.dead_letter_id)
        await visit.api.call_once(visit.api.operator.RetryDeadLetter, request)

    return await confirm(visit, "retry", apply, back=f"/sagas/{letter.saga_id}", letter=letter)


async def resolve(visit: Visit) -> Response:
    letter = await _open_letter(visit)

    async def apply(reason: str) -> None:
        # No claimed actor: it would replace the signed-in user as the call's `resolved_by`.
        request = ResolveDeadLetterRequest(dead_letter_id=letter.dead_letter_id, reason=reason)
        request.resolution = read_enum("resolution", Resolution.DESCRIPTOR, visit.form.get("resolution", ""))
        if text := visit.form.get("response", "").strip():
            saga = await visit.api.get(letter.saga_id)
            request.response.CopyFrom(await pack_response(visit.api, saga, letter, load_json(text, "The response")))
        await visit.api.call_once(visit.api.operator.ResolveDeadLetter, request, timeout_s=RESOLVE_TIMEOUT_S)

    return await confirm(visit, "resolve", apply, back=f"/sagas/{letter.saga_id}", letter=letter)


async def _open_letter(visit: Visit) -> DeadLetter:
    """Find the dead letter without reading its saga, which may be unreadable."""
    request = ListDeadLettersRequest(saga_id=visit.request.path_params["id"], page_size=1_000)
    pages = visit.api.pages(visit.api.operator.ListDeadLetters, request)
    letters = {letter.dead_letter_id: letter async for page in pages for letter in page.dead_letters}
    letter = letters.get(visit.query.get("letter", ""))
    if letter is None:
        raise HTTPException(404, "This dead letter is not open. Another operator may have closed it.")
    await visit.api.add_offers(letter)
    return letter
