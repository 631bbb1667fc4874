"""A program on the first SDK of 0.1.0. It prints what `run` and `get` return for payloads above 4 MiB."""

import asyncio
import sys

from amends import Saga, SagaClient, method
from amends.errors import AmendsError
from scenario.v1.scenario_pb2 import DoRequest, DoResponse, ScenarioInput, ScenarioOutput
from scenario.v1.scenario_pb2_grpc import StepServiceServicer

NOTE = "x" * 4_500_000
Do = method(StepServiceServicer.Do, DoRequest, DoResponse)

saga = Saga("large", input=ScenarioInput, output=ScenarioOutput)
saga.read_only("a", Do(name="a"))
saga.output(ScenarioOutput)(effect_id=saga.input.note)


async def main(address):
    async with SagaClient(address) as client:
        try:
            output = (await client.run(saga, ScenarioInput(note=NOTE), saga_id="large")).output.effect_id
        except AmendsError as error:
            output = str(error)
        found = await client.get("large")
    sys.stdout.write(f"{'whole' if output == NOTE else output}\n{found.input.TypeName()}")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
