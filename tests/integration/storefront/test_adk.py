"""`amends.adk` with ADK's real runner, a scripted model, and a real coordinator on virtual time."""

from contextlib import aclosing
from dataclasses import dataclass
from datetime import timedelta
from functools import wraps

import pytest
from google.adk.agents import BaseAgent, LlmAgent, LoopAgent, ParallelAgent
from google.adk.apps import App, ResumabilityConfig
from google.adk.events import Event, EventActions
from google.adk.models.llm_response import LlmResponse
from google.adk.runners import InMemoryRunner
from google.adk.tools import AgentTool, LongRunningFunctionTool, exit_loop
from google.genai import types

from amends import (
    CoordinatorUnavailableError,
    DefinitionError,
    Rejected,
    SagaCompensated,
    Service,
    StepRejected,
    current_step,
)
from amends.adk import NotInSagaError, SagaSequence, current_saga, saga_tool
from amends.testing import Rehearsal, run
from shop.payments.v1.payments_pb2 import AuthorizeRequest
from storefront.pipeline import cancel_order
from storefront.scripted import ScriptedModel

pytestmark = pytest.mark.filterwarnings(
    r"ignore:.*(Agent is deprecated|`plugins` argument is deprecated|\[EXPERIMENTAL\])"
)


@dataclass
class Job:
    name: str
    size: int = 1


jobs = Service("agents.Jobs")
effects = []


@jobs.step
async def work(job: Job) -> Job:
    """Do a job."""
    if job.name == "rejected":
        raise Rejected("no thanks", reason="NO")
    if job.name == "regretted":
        current_step().abort_saga("regretted it")
    effects.append(job.name)
    return job


@work.compensate
async def undo(job: Job, response: Job | None) -> None:
    if job.name == "permanent":
        raise Rejected("cannot undo")
    effects.append(f"undo {job.name}")


@jobs.step
async def echo(request: AuthorizeRequest) -> AuthorizeRequest:
    return request


def crash() -> None:
    raise RuntimeError("boom")


def approve() -> None: ...


def agent(name, *calls, tool=None, **options):
    """Return an agent that makes these calls. A string stands for a call of `work`."""
    script = [("work", {"name": each}) if isinstance(each, str) else each for each in calls]
    tools = [tool or saga_tool(work), crash, cancel_order, exit_loop, LongRunningFunctionTool(approve)]
    return LlmAgent(name=name, model=ScriptedModel(calls=script), tools=tools, **options)


class Worker(BaseAgent):
    async def _run_async_impl(self, ctx):
        await current_saga().call("custom", work, Job("custom"))
        yield Event(author=self.name, invocation_id=ctx.invocation_id, actions=EventActions())


class Chat:
    """One session with a root agent."""

    def __init__(self, rehearsal):
        self.rehearsal, self.events = rehearsal, []

    def sequence(self, *agents, name="Pipeline", **options):
        return SagaSequence(name=name, coordinator=self.rehearsal.client, sub_agents=list(agents), **options)

    async def start(self, root, resumable=False, until=lambda event: False):
        app = App(name="app", root_agent=root, resumability_config=ResumabilityConfig(is_resumable=resumable))
        self.runner = InMemoryRunner(app=app)
        await self.runner.session_service.create_session(app_name="app", user_id="u", session_id="s")
        return await self.send("go", until)

    async def send(self, part, until=lambda event: False, **options):
        events = self.runner.run_async(user_id="u", session_id="s", new_message=types.UserContent(part), **options)
        async with aclosing(events):
            async for event in events:
                self.events.append(event)
                if until(event):
                    break
        state = self.events[-1].actions.state_delta
        return state.get("saga_status"), state.get("saga_reason")

    def values(self, key):
        return [each.actions.state_delta[key] for each in self.events if key in each.actions.state_delta]

    def responses(self):
        return [each.response for event in self.events for each in event.get_function_responses()]


@pytest.fixture
def chat():
    """A placeholder that `rehearsed` replaces."""


def rehearsed(test):
    @wraps(test)
    def on_virtual_time(**arguments):
        async def scenario():
            async with Rehearsal({"jobs": [jobs]}) as rehearsal:
                await test(**{**arguments, "chat": Chat(rehearsal)})

        effects.clear()
        run(scenario)

    return on_virtual_time


@rehearsed
async def test_commit_runs_a_repeated_call_once_and_deferred_steps_last(chat):
    root = chat.sequence(
        agent("first", "a", ("work", {"size": 1.0, "name": "a"}), tool=saga_tool(work, output_key="job")),
        agent("second", "a"),
        required_tools=["work"],
        pivot=lambda state: work(Job("pivot")),
        then=lambda state: [work(Job(f"notify {state['job']['name']}"))],
    )
    assert await chat.start(root) == ("committed", "")
    assert effects == ["a", "a", "pivot", "notify a"]
    assert chat.responses() == [{"name": "a", "size": 1}] * 3


@pytest.mark.parametrize(
    ("call", "reason"),
    [
        (("crash", {}), "RuntimeError: boom"),
        ("rejected", "no thanks"),
        (("exit_loop", {}), "failing escalated"),
        (("cancel_order", {"reason": "fraud"}), "fraud"),
        (("approve", {}), "not resumable"),
    ],
)
@rehearsed
async def test_failure_compensates_newest_first_and_runs_no_more_models(chat, call, reason):
    failing, later = agent("failing", "b", call, "never"), agent("later", "never")
    root = chat.sequence(agent("first", "a"), failing, later, then=lambda state: [work(Job("never"))])
    status, found = await chat.start(root)
    assert (status, effects) == ("compensated", ["a", "b", "undo b", "undo a"])
    assert reason in found
    assert len(failing.model.calls) == len(later.model.calls) == 1


@pytest.mark.parametrize(
    ("calls", "callbacks", "options", "reason"),
    [
        ([], {"before_model_callback": lambda **_: LlmResponse(error_code="SAFETY")}, {}, "second failed: SAFETY"),
        (["rejected"], {"on_tool_error_callback": lambda **_: {"ok": True}}, {}, "no thanks"),
        (["regretted"], {}, {}, "regretted it"),
        ([], {}, {"required_tools": ["work", "charge"]}, "did not succeed: charge"),
        ([], {}, {"pivot": lambda state: work(Job("rejected"))}, "no thanks"),
        ([], {}, {"then": lambda state: state["missing"]}, "KeyError"),
    ],
)
@rehearsed
async def test_quiet_and_late_failures_do_not_commit(chat, calls, callbacks, options, reason):
    status, found = await chat.start(
        chat.sequence(agent("first", "a"), agent("second", *calls, **callbacks), **options)
    )
    assert (status, effects[-1]) == ("compensated", "undo a")
    assert reason in found


@rehearsed
async def test_rollback_continues_past_a_failed_compensation(chat):
    status, _ = await chat.start(chat.sequence(agent("only", "a", "permanent", "rejected")))
    assert (status, effects) == ("compensation_failed", ["a", "permanent", "undo a"])


@pytest.mark.parametrize(
    ("call", "error"), [(("crash", {}), RuntimeError), ("rejected", StepRejected), (("exit_loop", {}), SagaCompensated)]
)
@rehearsed
async def test_reraise_follows_the_last_event(chat, call, error):
    with pytest.raises(error):
        await chat.start(chat.sequence(agent("only", "a", call), reraise=True))
    assert (chat.values("saga_status"), effects) == (["running", "compensated"], ["a", "undo a"])


@pytest.mark.parametrize(
    ("call", "reason"), [(("crash", {}), "RuntimeError: boom"), (("exit_loop", {}), "left escalated")]
)
@rehearsed
async def test_nested_agents_share_the_saga(chat, call, reason):
    root = chat.sequence(
        chat.sequence(Worker(name="worker"), name="inner"),
        LoopAgent(name="loop", sub_agents=[agent("looping", "a", ("exit_loop", {}))]),
        agent("boss", ("helper", {"request": "go"}), tool=AgentTool(agent("helper", "b"))),
        ParallelAgent(name="both", sub_agents=[agent("left", "c", "d", call), agent("right", *"efghijk")]),
    )
    assert await chat.start(root) == ("compensated", reason)
    done = [each for each in effects if not each.startswith("undo")]
    assert {"custom", *"abcde"} <= set(done)
    assert sorted(effects) == sorted([*done, *(f"undo {each}" for each in done)])
    assert effects[-3:] == ["undo b", "undo a", "undo custom"]


@rehearsed
async def test_each_invocation_and_loop_iteration_has_its_own_saga(chat):
    sequence = chat.sequence(Worker(name="worker"), agent("once", ("cancel_order", {"reason": "no"})))
    await chat.start(LoopAgent(name="twice", max_iterations=2, sub_agents=[sequence]))
    await chat.send("again")
    assert len(set(chat.values("saga_id"))) == 4
    assert effects == ["custom", "undo custom", "custom", "custom", "custom"]


@pytest.mark.parametrize("stops_reading", [False, True])
@pytest.mark.parametrize("expires", [False, True])
@rehearsed
async def test_paused_invocation_resumes_the_same_saga(chat, expires, stops_reading):
    root = chat.sequence(agent("first", "a"), agent("asking", "b", ("approve", {}), "b"), agent("last", "c"))
    await chat.start(root, resumable=True, until=lambda event: stops_reading and event.long_running_tool_ids)
    assert (chat.values("saga_status"), effects) == (["running"], ["a", "b"])
    if expires:
        await chat.rehearsal.settled(*chat.values("saga_id"))
    asked = next(each for each in chat.events if each.long_running_tool_ids)
    answer = types.FunctionResponse(id=asked.get_function_calls()[0].id, name="approve", response={"ok": True})
    status, _ = await chat.send(types.Part(function_response=answer), invocation_id=asked.invocation_id)
    assert (status, effects[2:]) == (("compensated", ["undo b", "undo a"]) if expires else ("committed", ["c"]))


@rehearsed
async def test_abandoned_run_rolls_back(chat):
    root = chat.sequence(agent("first", "a"), agent("second"))
    await chat.start(root, until=lambda event: event.get_function_responses())
    await chat.rehearsal.settled(*chat.values("saga_id"))
    assert effects == ["a", "undo a"]


@rehearsed
async def test_unknown_outcome_raises_and_reports_no_status(chat):
    outage = agent("second", before_agent_callback=lambda **_: chat.rehearsal.kill(restart_after=timedelta(days=1)))
    with pytest.raises(CoordinatorUnavailableError):
        await chat.start(chat.sequence(agent("first", "a"), outage))
    assert chat.values("saga_status") == ["running"]


@rehearsed
async def test_model_can_correct_its_arguments_and_handle_a_rejection(chat):
    calls = [("work", {}), ("work", {"name": "a", "sise": 2}), "rejected", "a"]
    status, _ = await chat.start(chat.sequence(agent("only", *calls, tool=saga_tool(work, abort_on_rejection=False))))
    assert (status, effects) == ("committed", ["a"])
    missing, misspelt, rejected, _ = chat.responses()
    assert "name" in missing["error"]
    assert "sise" in misspelt["error"]
    assert rejected == {"error": "no thanks", "reason": "NO"}


@rehearsed
async def test_protobuf_method_is_a_tool(chat):
    tool = saga_tool(echo.method, read_only=True)
    await chat.start(chat.sequence(agent("only", ("echo", {"customer_id": "c"}), ("echo", {"x": 1}), tool=tool)))
    assert chat.responses()[0]["customer_id"] == "c"
    assert "Invalid arguments" in chat.responses()[1]["error"]
    assert {"type": "integer"} in tool._get_declaration().parameters_json_schema["properties"]["amount"][
        "properties"
    ].values()


def test_declaration_comes_from_the_function():
    declared = saga_tool(work)._get_declaration()
    assert (declared.name, declared.description) == ("work", "Do a job.")
    assert declared.parameters_json_schema["required"] == ["name"]


@rehearsed
async def test_misuse_is_refused(chat):
    with pytest.raises(DefinitionError, match="Echo has no compensation"):
        saga_tool(echo)
    with pytest.raises(DefinitionError, match="no option readonly"):
        saga_tool(work, readonly=True)
    with pytest.raises(NotInSagaError):
        await chat.start(agent("alone", "a"))
    assert effects == []
