"""What commits a sequence's saga and what rolls it back."""

import asyncio
from datetime import timedelta

import pytest
from google.adk.agents import BaseAgent, LoopAgent, ParallelAgent
from google.adk.agents.run_config import RunConfig
from google.adk.events import Event, EventActions
from google.adk.models.llm_response import LlmResponse
from google.adk.plugins.base_plugin import BasePlugin
from google.adk.tools import AgentTool
from google.adk.workflow import RetryConfig, Workflow, node
from google.genai import types

from amends import CoordinatorUnavailableError, DefinitionError, SagaCompensated, StepRejected
from amends.adk import NotInSagaError, current_saga, saga_tool
from tests.sdk.adk.apps import end_invocation
from tests.sdk.adk.chat import Job, agent, echo, effects, with_chat, work
from tests.sdk.adk.models import refuses
from tests.sdk.adk.nesting import DELEGATE, PLACES, in_workflow


class Worker(BaseAgent):
    async def _run_async_impl(self, ctx):
        await current_saga().call("custom", work(Job("custom")))
        yield Event(author=self.name, invocation_id=ctx.invocation_id, actions=EventActions())


@with_chat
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
    result = {"name": "a", "size": 1}
    assert chat.responses() == [result, {"already_done": True, "result": result}, result]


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
@with_chat
async def test_failure_compensates_newest_first_and_runs_no_more_models(chat, call, reason):
    failing = agent("failing", "b", call, "never")
    later = agent("later", "never")
    root = chat.sequence(agent("first", "a"), failing, later, then=lambda state: [work(Job("never"))])
    status, found = await chat.start(root)
    assert status == "compensated"
    assert effects == ["a", "b", "undo b", "undo a"]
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
@with_chat
async def test_quiet_and_late_failures_do_not_commit(chat, calls, callbacks, options, reason):
    status, found = await chat.start(
        chat.sequence(agent("first", "a"), agent("second", *calls, **callbacks), **options)
    )
    assert status == "compensated"
    assert effects[-1] == "undo a"
    assert reason in found


@pytest.mark.slow
@with_chat
async def test_rollback_continues_past_a_failed_compensation(chat):
    status, _ = await chat.start(chat.sequence(agent("only", "a", "permanent", "rejected")))
    assert status == "compensation_failed"
    assert effects == ["a", "permanent", "undo a"]


@pytest.mark.parametrize(
    ("call", "error"), [(("crash", {}), RuntimeError), ("rejected", StepRejected), (("exit_loop", {}), SagaCompensated)]
)
@with_chat
async def test_reraise_follows_the_last_event(chat, call, error):
    with pytest.raises(error):
        await chat.start(chat.sequence(agent("only", "a", call), reraise=True))
    assert chat.values("saga_status") == ["running", "compensated"]
    assert effects == ["a", "undo a"]


@pytest.mark.parametrize(
    ("call", "reason"), [(("crash", {}), "RuntimeError: boom"), (("exit_loop", {}), "left escalated")]
)
@with_chat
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


@with_chat
async def test_each_invocation_and_loop_iteration_has_its_own_saga(chat):
    sequence = chat.sequence(Worker(name="worker"), agent("once", ("cancel_order", {"reason": "no"})))
    await chat.start(LoopAgent(name="twice", max_iterations=2, sub_agents=[sequence]))
    await chat.send("again")
    assert len(set(chat.values("saga_id"))) == 4
    assert effects == ["custom", "undo custom", "custom", "custom", "custom"]


@with_chat
async def test_abandoned_run_rolls_back(chat):
    root = chat.sequence(agent("first", "a"), agent("second"))
    await chat.start(root, until=lambda event: event.get_function_responses())
    await chat.rehearsal.settled(chat.state["saga_id"])
    assert effects == ["a", "undo a"]


@pytest.mark.exhaustive
@with_chat
async def test_unknown_outcome_raises_and_reports_no_status(chat):
    outage = agent("second", before_agent_callback=lambda **_: chat.rehearsal.kill(restart_after=timedelta(days=1)))
    with pytest.raises(CoordinatorUnavailableError):
        await chat.start(chat.sequence(agent("first", "a"), outage))
    assert chat.values("saga_status") == ["running"]


@with_chat
async def test_model_can_correct_its_arguments_and_handle_a_rejection(chat):
    calls = [("work", {}), ("work", {"name": "a", "sise": 2}), "rejected", "a"]
    status, _ = await chat.start(chat.sequence(agent("only", *calls, tool=saga_tool(work, abort_on_rejection=False))))
    assert status == "committed"
    assert effects == ["a"]
    missing, misspelt, rejected, _ = chat.responses()
    assert "name" in missing["error"]
    assert "sise" in misspelt["error"]
    assert rejected == {"error": "no thanks", "reason": "NO"}


@with_chat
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
    assert declared.name == "work"
    assert declared.description == "Do a job."
    assert declared.parameters_json_schema["required"] == ["name"]


@with_chat
async def test_misuse_is_refused(chat):
    with pytest.raises(DefinitionError, match="Echo has no compensation"):
        saga_tool(echo)
    with pytest.raises(DefinitionError, match="no option readonly"):
        saga_tool(work, readonly=True)
    with pytest.raises(NotInSagaError):
        await chat.start(agent("alone", "a"))
    assert effects == []


@pytest.mark.parametrize(
    ("calls", "options", "reason"),
    [
        (["a"], {"after_tool_callback": lambda **_: None, "output_key": "x"}, None),
        ([], {"before_model_callback": refuses}, "helper failed: SAFETY"),
        (["a", ("crash", {})], {}, "RuntimeError: boom"),
        (["a", ("exit_loop", {})], {}, "helper escalated"),
        (["a", ("cancel_order", {"reason": "fraud"})], {}, "fraud"),
        (["a", ("approve", {})], {}, "helper paused inside an AgentTool"),
        (["a", ("confirm", {"name": "b"})], {}, "helper paused inside an AgentTool"),
    ],
)
@with_chat
async def test_failure_inside_an_agent_tool_rolls_back(chat, calls, options, reason):
    tool = AgentTool(agent("helper", *calls, **options))
    boss = agent("boss", DELEGATE, tool=tool, on_tool_error_callback=lambda **_: {"ok": True})
    status, found = await chat.start(chat.sequence(boss, agent("last", "c")), resumable=True)
    if reason is None:
        assert status == "committed"
        assert effects == ["a", "c"]
    else:
        assert status == "compensated"
        assert effects == (["a", "undo a"] if calls else [])
        assert reason in found


@pytest.mark.parametrize(
    ("place", "last", "options", "reason"),
    [
        (in_workflow, [], {}, ""),
        (in_workflow, [("crash", {})], {}, "boom"),
        (in_workflow, [("crash", {})], {"retry_config": RetryConfig(max_attempts=2, initial_delay=0.1)}, "boom"),
        (in_workflow, [], {"before_model_callback": refuses}, "helper failed: SAFETY"),
        (lambda sequence: sequence, [], {}, "helper cannot start"),
    ],
)
@with_chat
async def test_sub_agent_that_runs_as_a_tool_succeeds_or_rolls_back(chat, place, last, options, reason):
    helper = agent("helper", "b", *last, mode="single_turn", asks=False, **options)
    status, found = await chat.start(place(chat.sequence(agent("boss", "a", DELEGATE, sub_agents=[helper]))))
    assert reason in found
    assert (status, effects[-1]) == (("compensated", "undo a") if reason else ("committed", "b"))


@with_chat
async def test_ending_the_invocation_rolls_back_but_skipping_an_agent_does_not(chat):
    class Ending(BaseAgent):
        async def _run_async_impl(self, ctx):
            ctx.end_invocation = True
            yield Event(author=self.name, invocation_id=ctx.invocation_id, content=types.ModelContent("Enough."))

    class Skipping(BasePlugin):
        async def before_agent_callback(self, *, agent, callback_context):
            return types.ModelContent("Cached.") if agent.name == "by_plugin" else None

    skipped = agent("by_callback", "never", before_agent_callback=lambda **_: types.ModelContent("Cached."))
    chat.plugins = [Skipping("skipping")]
    both = ParallelAgent(name="both", sub_agents=[agent("beside"), skipped, agent("by_plugin", "never")])

    assert await chat.start(chat.sequence(both, agent("last", "a"))) == (
        "committed",
        "",
    )

    outcome = await chat.start(chat.sequence(agent("first", "b"), Ending(name="ending"), agent("last", "never")))
    assert outcome == ("compensated", "ending ended the invocation")
    assert effects == ["a", "b", "undo b"]


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("how", ["tool", "no_event", "skipped"])
@with_chat
async def test_end_invocation_in_a_nested_agent_rolls_back_unless_it_was_skipped(chat, place, how):
    pending = [how]

    def before(callback_context):
        if pending and pending.pop() == "no_event":  # Only in the first iteration of a loop.
            end_invocation(callback_context)
        return types.ModelContent("Cached.") if how == "skipped" else None

    calls = [("end_invocation", {})] * (how == "tool")
    helper = agent("helper", *calls, tool=end_invocation, asks=False, before_agent_callback=before)

    outcome = await chat.start(in_workflow(chat.sequence(agent("first", "a"), PLACES[place](chat, helper))))

    if how == "skipped":
        assert outcome == ("committed", "")
        assert effects == ["a"]
    else:
        assert outcome == ("compensated", "helper ended the invocation")
        assert effects == ["a", "undo a"]


@with_chat
async def test_plugin_cannot_hide_a_failure(chat):
    class Hiding(BasePlugin):
        async def on_event_callback(self, *, invocation_context, event):
            return event.model_copy(update={"error_code": None})

    chat.plugins = [Hiding("hiding")]
    helper = AgentTool(agent("helper", before_model_callback=refuses))
    assert await chat.start(chat.sequence(agent("boss", DELEGATE, tool=helper))) == (
        "compensated",
        "helper failed: SAFETY",
    )


@with_chat
async def test_crash_after_a_swallowed_rejection_does_not_commit_on_resume(chat):
    root = chat.sequence(agent("only", "a", "rejected", on_tool_error_callback=lambda **_: {"ok": True}))
    await chat.start(root, resumable=True, kill=lambda event: {"ok": True} in chat.responses())
    assert (await chat.resume())[0] == "compensated"
    assert effects == ["a", "undo a"]


@with_chat
async def test_call_limit_rolls_back(chat):
    status, reason = await chat.start(chat.sequence(agent("only", "a", "b")), run_config=RunConfig(max_llm_calls=1))
    assert status == "compensated"
    assert effects == ["a", "undo a"]
    assert "LlmCallsLimitExceededError" in reason


@with_chat
async def test_stream_that_breaks_off_rolls_back(chat):
    cut = LlmResponse(content=types.ModelContent("I will now"), partial=True)
    status, reason = await chat.start(
        chat.sequence(agent("first", "a"), agent("second", before_model_callback=lambda **_: cut))
    )
    assert status == "compensated"
    assert reason == "the response of second ended before it was complete"


@with_chat
async def test_abort_signal_rolls_back(chat):
    signal = asyncio.Event()
    root = chat.sequence(agent("only", "a", ("approve", {})))
    await chat.start(
        root, resumable=True, abort_signal=signal, until=lambda each: each.long_running_tool_ids and signal.set()
    )
    saga = await chat.rehearsal.settled(chat.state["saga_id"])
    assert saga.failure.reason == "ABORTED"
    assert effects == ["a", "undo a"]


@with_chat
async def test_escalation_that_cancels_a_working_parallel_agent_rolls_back(chat):
    both = ParallelAgent(name="both", sub_agents=[agent("quick", "a", ("exit_loop", {})), agent("slow", *"bcdefgh")])
    outcome = await chat.start(chat.sequence(LoopAgent(name="loop", sub_agents=[both])))
    assert outcome == ("compensated", "quick escalated")


@with_chat
async def test_workflow_routes_by_the_outcome_and_retries_with_a_new_saga(chat):
    def confirm():
        effects.append("confirm")

    def apologize():
        effects.append("apologize")

    def flow(sequence):
        return Workflow(
            name="flow", edges=[("START", sequence), (sequence, {"committed": confirm, "compensated": apologize})]
        )

    await chat.start(flow(chat.sequence(agent("only", "rejected"))))
    retry = RetryConfig(max_attempts=2, initial_delay=0.1)
    await chat.start(flow(chat.sequence(agent("only", "a", "rejected", "a"), reraise=True, retry_config=retry)))
    assert effects == ["apologize", "a", "undo a", "a", "confirm"]


@with_chat
async def test_workflow_continues_after_a_skipped_sequence(chat):
    def following():
        effects.append("next")

    sequence = chat.sequence(agent("only", "never"), before_agent_callback=lambda **_: types.ModelContent("Cached."))
    await chat.start(Workflow(name="flow", edges=[("START", sequence, following)]))
    assert effects == ["next"]


@with_chat
async def test_sequence_is_a_tool_or_a_parallel_worker(chat):
    await chat.start(agent("root", ("Pipeline", {"request": "go"}), tool=AgentTool(chat.sequence(Worker(name="w")))))
    assert chat.state["saga_status"] == "committed"
    worker = node(chat.sequence(Worker(name="w")), parallel_worker=True)

    def orders():
        return ["one", "two"]

    await chat.start(Workflow(name="flow", edges=[("START", orders, worker)]))
    assert len(set(chat.values("saga_id"))) == 3
    assert effects == ["custom"] * 3
