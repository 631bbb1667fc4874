"""S4: if an API's 409 may mean that a resource is someone else's, it is deleted only where the call has said so."""

from datetime import timedelta

import httpx
import pytest

from amends import CompensationFailed, OnUnknown, Rejected, Retry, RunningSaga, Service
from amends.http import send
from amends.testing import OperatorRequiredError, Rehearsal, run

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize(
    ("statuses", "options", "is_unproven"),
    [
        pytest.param([409], {"succeeded": {409}}, True, id="accepted"),
        pytest.param([412], {"succeeded": {412}}, True, id="if-none-match"),
        pytest.param([409, 409], {}, True, id="looked up"),
        pytest.param([504, 409], {"rejected": {409: "TAKEN"}}, True, id="looked up after a distrusted rejection"),
        pytest.param([504, 201], {"succeeded": {409}}, True, id="first request may be delayed"),
        pytest.param([429, 201], {"succeeded": {409}}, False, id="first request did nothing"),
        pytest.param([409, 201], {}, False, id="key was in use"),
        pytest.param([504, 504], {}, False, id="looked up without a conflict"),
    ],
)
@pytest.mark.parametrize("ending", ["rollback", "compensate", "commit"])
@pytest.mark.parametrize("declared", [{}, {"on_unknown": OnUnknown.COMPENSATE}], ids=["default", "declared"])
def test_undoing_a_create_after_a_conflict_parks_or_is_unproven(statuses, options, is_unproven, ending, declared):
    answers = iter(statuses)
    api = httpx.AsyncClient(transport=httpx.MockTransport(lambda _: httpx.Response(next(answers))))
    service = Service("conflicts.Buckets", barrier=False, ignore_database_writes=True)
    deleted = []

    @service.step
    async def create(name: str) -> str:
        await send(api, "PUT", f"https://cloud.example/{name}", **options)
        return name

    @create.lookup
    async def get(name: str) -> str | None:
        return name

    @create.compensate
    async def delete(name: str) -> None:
        deleted.append(name)

    @service.saga(timeout=timedelta(hours=1))
    async def provision(saga: RunningSaga) -> None:
        await saga.call("bucket", create("acme"), retry=Retry(maximum_attempts=2), **declared)
        if ending == "compensate":
            await saga.compensate("bucket")
        if ending == "rollback":
            raise Rejected("a later step has failed")

    async def main():
        async with Rehearsal({"buckets": [service]}) as rehearsal:
            try:
                return await rehearsal.run(provision())
            except OperatorRequiredError as parked:
                return parked

    end = run(main)

    is_in_doubt = is_unproven and ending != "commit"
    if is_in_doubt and not declared:
        assert isinstance(end, CompensationFailed if ending == "rollback" else OperatorRequiredError)
        assert deleted == []
    else:
        assert deleted == ([] if ending == "commit" else ["acme"])
        assert end.unproven == is_in_doubt
