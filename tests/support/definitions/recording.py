"""Runs small sagas of steps on the real engine, and enters them as the SDK, the CLI and grpcurl do."""

import json
from dataclasses import replace
from itertools import count

import grpc
from google.protobuf.any_pb2 import Any
from google.protobuf.json_format import ParseDict

from amends import Saga, Service
from amends._payloads import message_class, to_message
from amends.cli.operator.json_input import load_json
from amends.cli.operator.payloads import pack_payload
from amends.testing import NoFault, Rehearsal, run
from amends.v1 import saga_pb2
from amends.v1.saga_service_pb2 import RegisterSagaDefinitionRequest, SignalSagaRequest, StartSagaRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub

numbers = count()


class Refused(Exception):
    """The coordinator refused a start or a signal."""


class Cli(str):
    """JSON text for `amends saga start --input`."""

    __slots__ = ()

    def pack(self, definition, kind, signal=""):
        return pack_payload(definition, load_json(self, "--input"), signal=signal)


class Grpcurl(str):
    """JSON text that a client converts by protobuf's own rules."""

    __slots__ = ()

    def pack(self, definition, kind, signal=""):
        payload = Any()
        payload.Pack(ParseDict(json.loads(self), message_class(kind)()))
        return payload


class OtherClass:
    """A value of another version of the class, which has the same name in its own process."""

    def __init__(self, value):
        self.data = to_message(type(value), value).SerializeToString(deterministic=True)
        self._fields = vars(value)

    def __repr__(self):
        return f"OtherClass({self._fields})"

    def pack(self, definition, kind, signal=""):
        return Any(type_url=f"type.googleapis.com/{message_class(kind).DESCRIPTOR.full_name}", value=self.data)


class Redeployed(NoFault):
    """Replaces the response of a step's action by a value of another class."""

    def __init__(self, step, value):
        self._step = step
        self._data = OtherClass(value).data

    async def call(self, site, send):
        answer = await send()
        is_action = site.step == self._step and site.direction.lower() == "action"
        return replace(answer, response=self._data) if is_action else answer


class RecordingService:
    """A service whose steps record their requests in `calls`."""

    def __init__(self):
        self.service = Service(f"recorder.Service{next(numbers)}", barrier=False)
        self.calls = []

    def step(self, name, request, response=None, result=None, *, undo=False):
        def action(given):
            self.calls.append((name, given))
            return result(given) if callable(result) else result

        def compensation(given, answer):
            self.calls.append((f"undo {name}", given, answer))

        action.__name__ = name
        action.__annotations__ = {"given": request, "return": response}
        step = self.service.step(action)
        if undo:
            step.compensate(compensation)
        return step

    def play(self, saga: Saga, given, *, signals=(), fault=None):
        """Run a saga until it settles. Return it, and keep a committed saga's output in `output`."""

        async def scenario():
            async with Rehearsal({"recorder": [self.service]}, fault=fault) as rehearsal:
                client = rehearsal.client
                await self.start(rehearsal, saga, given)
                for name, kind, signal in signals:
                    await self.signal(rehearsal, saga, name, kind, signal)
                found = await rehearsal.settled("s")
                if found.state == saga_pb2.Saga.STATE_COMMITTED:
                    self.output = await client.handle(saga, "s").result()
                return found

        self.calls.clear()
        return run(scenario)

    async def start(self, rehearsal, saga, given):
        if not hasattr(given, "pack"):
            return await rehearsal.client.start(saga, given, saga_id="s")
        await _send(rehearsal, "RegisterSagaDefinition", RegisterSagaDefinitionRequest(definition=saga.definition()))
        payload = given.pack(saga.definition(), saga.input_class)
        return await _send(
            rehearsal, "StartSaga", StartSagaRequest(saga_id="s", definition_name=saga.name, input=payload)
        )

    async def signal(self, rehearsal, saga, name, kind, given):
        if not hasattr(given, "pack"):
            return await rehearsal.client.signal("s", name, given)
        payload = given.pack(saga.definition(), kind, name)
        return await _send(rehearsal, "SignalSaga", SignalSagaRequest(saga_id="s", step=name, payload=payload))


async def _send(rehearsal, method, request):
    try:
        return await getattr(SagaServiceStub(rehearsal.channel), method)(request)
    except grpc.aio.AioRpcError as error:
        raise Refused(error.details()) from error


def state(saga):
    return saga_pb2.Saga.State.Name(saga.state).removeprefix("STATE_")
