"""A saga commits only when every question to the user has been answered, and every approval given."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import ANY

import pytest
from google.adk.agents import BaseAgent, LiveRequestQueue, LlmAgent, LoopAgent, ParallelAgent, SequentialAgent
from google.adk.agents.run_config import RunConfig
from google.adk.events import Event, RequestInput
from google.adk.models.base_llm_connection import BaseLlmConnection
from google.adk.models.llm_response import LlmResponse
from google.adk.runners import InMemoryRunner
from google.adk.sessions.base_session_service import GetSessionConfig
from google.adk.tools import LongRunningFunctionTool
from google.adk.workflow import Workflow
from google.genai import types
from pydantic import BaseModel

from amends.adk import saga_stage, saga_tool
from tests.sdk.adk.apps import Custom
from tests.sdk.adk.chat import Job, Model, agent, effects, hooks, never, with_chat, work

pytestmark = pytest.mark.slow

RUNNING = ("running", "")
COMMITTED = ("committed", "")


def confirm(name):
    return ("confirm", {"name": name})


def mail():
    effects.append("mail")


def concierge(sequence):
    return agent("concierge", ("transfer_to_agent", {"agent_name": sequence.name}), sub_agents=[sequence])


PLACES = {
    "root": lambda sequence: sequence,
    "clone": lambda sequence: sequence,
    "transfer": concierge,
    "transfer to a parent": lambda sequence: concierge(SequentialAgent(name="parent", sub_agents=[sequence])),
    "custom root": lambda sequence: Custom(name="custom", sub_agents=[sequence]),
}


@pytest.mark.parametrize("stops_reading", [False, True])
@pytest.mark.parametrize("place", PLACES)
@with_chat
async def test_first_agent_asks_and_continues_after_the_answer(chat, place, stops_reading):
    root = PLACES[place](chat.sequence(agent("asking", "a", confirm("b"), "c"), agent("last", "d")))
    if place == "clone":
        chat._sequences.append(root := root.clone())
    assert await chat.start(root, True, until=lambda event: stops_reading and event.long_running_tool_ids) == RUNNING
    assert await chat.resume() == RUNNING
    assert effects == ["a"]
    assert await chat.answer(0) == COMMITTED
    assert effects == [*"abcd"]
    assert await chat.answer(0) == COMMITTED
    assert effects == [*"abcd"]
    assert len(set(chat.values("saga_id"))) == 1


@pytest.mark.parametrize("in_parallel", [False, True])
@pytest.mark.parametrize("order", [[[0], [1]], [[1], [1], [0]], [[1, 0]]])
@with_chat
async def test_saga_waits_for_the_last_of_two_answers(chat, in_parallel, order):
    asking = agent("asking", [confirm("a"), confirm("b")])
    if in_parallel:
        asking = ParallelAgent(name="both", sub_agents=[agent("left", confirm("a")), agent("right", confirm("b"))])
    await chat.start(chat.sequence(SequentialAgent(name="steps", sub_agents=[asking, agent("next", "c")])), True)
    for numbers in order[:-1]:
        assert await chat.answer(*numbers) == RUNNING
        assert await chat.resume() == RUNNING
        assert effects == ["ab"[numbers[0]]]
    assert await chat.answer(*order[-1]) == COMMITTED
    assert sorted(effects[:2]) == ["a", "b"]
    assert effects[2:] == ["c"]


@pytest.mark.parametrize("parent", ["sequential", "workflow", "nested workflow"])
@with_chat
async def test_what_follows_a_paused_sequence_waits(chat, parent):
    sequence = chat.sequence(agent("first", "a"), agent("asking", [confirm("b"), confirm("c")]))
    if parent == "sequential":
        root = SequentialAgent(
            name="app", sub_agents=[sequence, agent("mailer", "", before_agent_callback=lambda **_: mail())]
        )
        root.sub_agents[1].model.calls.clear()
    else:
        node = sequence if parent == "workflow" else Workflow(name="inner", edges=[("START", sequence)])
        root = Workflow(name="app", edges=[("START", node, mail)])

    await chat.start(root, True)
    assert await chat.resume() == RUNNING
    assert await chat.answer(0) == RUNNING
    assert await chat.resume() == RUNNING
    assert effects == ["a", "b"]
    assert await chat.answer(1) == COMMITTED
    assert effects == ["a", "b", "c", "mail"]


@with_chat
async def test_workflow_does_not_take_a_crashed_sequence_for_finished(chat):
    root = Workflow(name="app", edges=[("START", chat.sequence(agent("first", "a"), agent("second", "b")), mail)])
    await chat.start(root, True, kill=lambda event: event.actions.end_of_agent)
    assert await chat.resume() == COMMITTED
    assert effects == ["a", "b", "mail"]


@with_chat
async def test_late_answer_does_not_start_a_node_that_has_rolled_back(chat):
    both = ParallelAgent(name="both", sub_agents=[agent("asking", ("approve", {})), agent("failing", "a", "rejected")])
    assert (await chat.start(Workflow(name="app", edges=[("START", chat.sequence(both))]), True))[0] == "compensated"
    assert (await chat.answer(0))[0] == "compensated"
    assert len(set(chat.values("saga_id"))) == 1


@pytest.mark.parametrize("reruns", [False, True])
@with_chat
async def test_sequence_inside_another_node_needs_rerun_on_resume(chat, reruns):
    done = chat.sequence(agent("first", "a"), name="done")
    asking = chat.sequence(agent("asking", confirm("b")))
    node = SequentialAgent(name="node", sub_agents=[done, asking], rerun_on_resume=reruns)
    outcome = await chat.start(Workflow(name="app", edges=[("START", node, mail)]), True)
    if reruns:
        assert await chat.answer(0) == COMMITTED
        assert effects == ["a", "b", "mail"]
        assert len(set(chat.values("saga_id"))) == 2
    else:
        assert outcome == ("compensated", "asking paused, but the node node lacks rerun_on_resume=True")


@pytest.mark.parametrize("call", [confirm("b"), ("sign", {})])
@with_chat
async def test_declined_confirmation_rolls_back(chat, call):
    await chat.start(chat.sequence(agent("asking", "a", call), agent("last", "never")), True)
    status, reason = await chat.answer(0, confirmed=False)
    assert status == "compensated"
    assert effects == ["a", "undo a"]
    assert "DECLINED" in reason


@with_chat
async def test_model_may_handle_a_refusal_and_is_asked_only_about_calls_that_would_run(chat):
    tool = saga_tool(work, require_confirmation=True, abort_on_rejection=False)
    await chat.start(chat.sequence(agent("asking", ("work", {}), "a", "b", "b", tool=tool)), True)
    await chat.answer(0, confirmed=False)
    assert await chat.answer(1) == COMMITTED
    assert effects == ["b"]
    assert len(chat.questions) == 2
    assert {"error": "the user declined the call of work", "reason": "DECLINED"} in chat.responses()


@with_chat
async def test_pending_response_and_progress_report_are_not_answers(chat):
    def review():
        return {"status": "pending"}

    await chat.start(chat.sequence(agent("asking", ("review", {}), tool=LongRunningFunctionTool(review))), True)
    progress = types.FunctionResponse(
        id=chat.questions[0].id, name="review", response={"done": 0.5}, will_continue=True
    )
    assert await chat.resume() == RUNNING
    assert await chat.send(types.Part(function_response=progress)) == RUNNING
    assert await chat.answer(0) == COMMITTED


@with_chat
async def test_saga_that_expired_during_the_pause_runs_nothing(chat):
    await chat.start(chat.sequence(agent("asking", "a", ("sign", {})), agent("last", "never")), True)
    await chat.rehearsal.settled(chat.state["saga_id"])
    assert (await chat.answer(0))[0] == "compensated"
    assert effects == ["a", "undo a"]


@with_chat
async def test_late_answer_in_an_app_that_cannot_resume_runs_nothing(chat):
    outcome = await chat.start(chat.sequence(agent("asking", "a", ("sign", {}))))
    assert outcome == await chat.answer(0) == ("compensated", "asking paused, but the app is not resumable")
    assert effects == ["a", "undo a"]


@with_chat
async def test_answer_that_is_sent_again_after_a_crash_continues_the_agent(chat):
    await chat.start(chat.sequence(agent("asking", confirm("a"), "b", "c")), True)
    hooks["b"] = chat.kill
    await chat.answer(0)
    assert await chat.answer(0) == COMMITTED
    assert effects == ["a", "b", "c"]


@with_chat
async def test_two_orders_in_one_session_keep_their_own_id_status_and_plan(chat):
    planner = agent("planner", says=['{"name": "first"}', '{"name": "second"}'], output_key="plan")
    asking = agent("asking", ("approve", {}), ("approve", {}))
    await chat.start(chat.sequence(planner, asking, saga_stage(work, input_key="plan")), True)
    await chat.send("another order")
    first, second = chat.values("saga_id")
    assert await chat.answer(0) == COMMITTED
    assert chat.state["saga_id"] == first
    assert effects == ["first"]
    assert await chat.answer(1) == COMMITTED
    assert chat.state["saga_id"] == second
    assert effects == ["first", "second"]


@with_chat
async def test_resumed_loop_gives_a_later_sequence_its_next_saga(chat):
    sequence = chat.sequence(saga_stage(work, request=lambda state: Job("a")))
    asking = LlmAgent(name="asking", model=Model(calls=[]), tools=agent("x").tools)
    asking.after_agent_callback = lambda **_: None if chat.questions else asking.model.calls.append(("approve", {}))
    await chat.start(LoopAgent(name="twice", max_iterations=2, sub_agents=[asking, sequence]), True)
    assert await chat.answer(0) == COMMITTED
    assert effects == ["a", "a"]


@with_chat
async def test_custom_agent_that_ignores_a_pause_is_stopped(chat):
    class Forever(BaseAgent):
        async def _run_async_impl(self, ctx):
            while "b" not in effects:
                async for event in self.sub_agents[0].run_async(ctx):
                    yield event

    inner = Custom(
        name="custom",
        sub_agents=[Forever(name="forever", sub_agents=[agent("asking", confirm("b"))]), agent("last", "c")],
    )
    assert await chat.start(chat.sequence(inner), True) == RUNNING
    assert effects == []
    assert await chat.answer(0) == COMMITTED
    assert effects == ["b", "c"]


@pytest.mark.parametrize("place", [concierge, lambda sequence: Workflow(name="app", edges=[("START", sequence)])])
@with_chat
async def test_task_sub_agent_talks_with_the_user(chat, place):
    clerk = agent("clerk", "a", mode="task", says=["Which size?"])
    boss = agent("boss", ("clerk", {"request": "go"}), "c", sub_agents=[clerk])
    assert await chat.start(place(chat.sequence(boss)), True) == RUNNING
    assert await chat.resume() == RUNNING
    clerk.model.calls += [("work", {"name": "b"}), ("finish_task", {"result": "done"})]
    assert await chat.send("Large.") == COMMITTED
    assert effects == ["a", "b", "c"]
    assert "Large." in clerk.model.requests[-1]


@pytest.mark.parametrize("crashes", [0, 1, 2])
@with_chat
async def test_task_keeps_its_output_after_a_crash_in_finish_task(chat, crashes):
    clerk = agent("clerk", "a", ("finish_task", {"result": "done"}), mode="task", output_key="note")
    boss = agent("boss", ("clerk", {"request": "go"}), "b", sub_agents=[clerk])

    def at(parts):
        return lambda event: any(each.name == "finish_task" for each in parts(event))

    kills = [*[at(Event.get_function_calls), at(Event.get_function_responses)][:crashes], never]
    outcome = await chat.start(Workflow(name="app", edges=[("START", chat.sequence(boss))]), True, kill=kills[0])
    for kill in kills[1:]:
        outcome = await chat.resume(kill=kill)
    assert outcome == COMMITTED
    assert effects == ["a", "b"]
    assert chat.state["note"] == {"result": "done"}


@with_chat
async def test_rewound_order_rolls_back_when_the_sequence_next_runs(chat):
    await chat.start(chat.sequence(agent("asking", "a", confirm("never"), "b")), True)
    invocation = chat.events[0].invocation_id
    await chat.runner().rewind_async(user_id="u", session_id="s", rewind_before_invocation_id=invocation)
    assert await chat.send("again") == COMMITTED
    saga = await chat.rehearsal.settled(chat.values("saga_id")[0])
    assert saga.failure.message == "the session was rewound"
    assert sorted(effects) == ["a", "b", "undo a"]


@with_chat
async def test_rewind_that_removes_an_answer_rolls_back(chat):
    asking = agent("asking", confirm("a"), confirm("other"), confirm("b"))
    await chat.start(chat.sequence(asking), True)
    await chat.send("another order")
    second = chat.events[-1].invocation_id
    await chat.answer(0)
    await chat.runner().rewind_async(user_id="u", session_id="s", rewind_before_invocation_id=second)
    assert await chat.answer(0) == ("compensated", "the session was rewound")
    assert effects == ["a", "undo a"]


class LiveModel(Model):
    """Makes its calls over a live connection, and then hangs up."""

    @asynccontextmanager
    async def connect(self, llm_request):
        yield Connection(self)


class Connection(BaseLlmConnection):
    def __init__(self, model):
        self.model = model

    async def send_history(self, history): ...
    async def send_content(self, content): ...
    async def send_realtime(self, blob): ...
    async def close(self): ...

    async def receive(self):
        while self.model.calls:
            name, arguments = self.model.calls.pop(0)
            yield LlmResponse(content=types.ModelContent([types.Part.from_function_call(name=name, args=arguments)]))
            await asyncio.sleep(5)


@pytest.mark.parametrize(
    ("last", "outcome"),
    [
        ([("task_completed", {})], COMMITTED),
        ([], ("compensated", "voice ended without calling task_completed")),
        ([("approve", {})], ("compensated", "voice paused, but ADK cannot resume a live session")),
    ],
)
@with_chat
async def test_live_agent_must_complete_its_task(chat, last, outcome):
    voice = agent("voice")
    voice.model = LiveModel(calls=[("work", {"name": "a"}), *last])
    chat.root = chat.sequence(voice, saga_stage(work, request=lambda state: Job("b")))
    chat.resumable = False
    events = chat.runner().run_live(user_id="u", session_id="s", live_request_queue=LiveRequestQueue())
    await chat.process.consume(events, chat.events.append)
    assert (chat.state["saga_status"], chat.state["saga_reason"]) == outcome
    assert effects == (["a", "b"] if outcome == COMMITTED else ["a", "undo a"])


@pytest.mark.parametrize("fails", ["expiry", "model"])
@with_chat
async def test_rollback_ends_a_task_so_that_the_next_message_starts_a_new_order(chat, fails):
    clerk = agent("clerk", mode="task", says=["Which size?"])
    if fails == "model":
        clerk.before_model_callback = lambda **_: LlmResponse(error_code="SAFETY")
    sequence = chat.sequence(agent("boss", ("clerk", {"request": "go"}), "a", sub_agents=[clerk]))
    await chat.start(Workflow(name="app", edges=[("START", sequence)]), True)
    if fails == "expiry":
        await chat.rehearsal.settled(chat.state["saga_id"])
        await chat.send("Large.")
    assert chat.state["saga_status"] == "compensated"
    assert await chat.send("another order") == COMMITTED
    assert effects == ["a"]


@pytest.mark.parametrize(("last", "status"), [("b", "committed"), (("approve", {}), "compensated")])
@with_chat
async def test_tool_may_run_agents_with_a_runner_of_its_own(chat, last, status):
    inner = chat.sequence(agent("helper", "a", last), name="inner")

    async def delegate():
        await InMemoryRunner(inner).run_debug("go", quiet=True)

    await chat.start(chat.sequence(agent("boss", ("delegate", {}), confirm("c"), tool=delegate)), True)
    if chat.questions:
        await chat.answer(0)
    assert chat.state["saga_status"] == status
    assert effects == ([*"abc"] if status == "committed" else ["a", "undo a"])


@with_chat
async def test_agents_transfer_back_and_forth_around_pauses(chat):
    def transfer(name):
        return ("transfer_to_agent", {"agent_name": name})

    junior = agent("junior", confirm("b"), transfer("senior"), "d", confirm("e"))
    senior = agent("senior", "a", transfer("junior"), confirm("c"), transfer("junior"), sub_agents=[junior])
    await chat.start(Workflow(name="app", edges=[("START", chat.sequence(senior, agent("last", "f")), mail)]), True)
    assert [await chat.answer(number) for number in range(3)] == [RUNNING, RUNNING, COMMITTED]
    assert effects == [*"abcdef", "mail"]


@pytest.mark.parametrize("confirmed", [True, False])
@with_chat
async def test_workflow_that_is_a_tool_can_ask_and_call_steps(chat, confirmed):
    class Order(BaseModel):
        request: str

    def ask():
        return RequestInput(message="Sure?")

    clerk = agent("clerk", "b", confirm("c"))
    flow = Workflow(name="flow", input_schema=Order, edges=[("START", ask, clerk)])
    sequence = chat.sequence(agent("boss", "a", ("flow", {"request": "go"}), "d", tool=None))
    sequence.sub_agents[0].tools.append(flow)

    assert await chat.start(Workflow(name="app", edges=[("START", sequence)]), True) == RUNNING
    assert await chat.resume() == RUNNING
    assert await chat.answer(0) == RUNNING
    assert effects == ["a", "b"]

    status, _ = await chat.answer(1, confirmed=confirmed)
    assert (status, effects[2:]) == (("committed", ["c", "d"]) if confirmed else ("compensated", ["undo b", "undo a"]))


@with_chat
async def test_user_can_cancel_a_paused_order(chat):
    await chat.start(concierge(chat.sequence(agent("asking", "a", confirm("never")))), True)
    outcome = await chat.answer(0, state_delta={"saga_abort": "changed my mind"})
    assert outcome == ("compensated", "changed my mind")
    assert effects == ["a", "undo a"]


@pytest.mark.parametrize("place", ["root", "transfer"])
@with_chat
async def test_resume_that_loads_only_recent_events_knows_every_question(chat, place):
    asking = agent("asking", "a", [confirm("b"), confirm("c")])
    await chat.start(PLACES[place](chat.sequence(asking, agent("last", "d"))), True)
    config = RunConfig(get_session_config=GetSessionConfig(num_recent_events=3))
    assert await chat.answer(0, run_config=config) == RUNNING
    assert effects == ["a", "b"]
    config.get_session_config.num_recent_events = 5
    assert await chat.answer(1, run_config=config) == COMMITTED
    assert effects == [*"abcd"]


@with_chat
async def test_agent_that_an_outside_question_silences_does_not_count_as_finished(chat):
    root = Custom(name="app", sub_agents=[agent("outside", ("approve", {})), chat.sequence(agent("inside", "a"))])
    status, reason = await chat.start(root, True)
    assert status == "compensated"
    assert effects == []
    assert "ADK did not run inside" in reason


@with_chat
async def test_two_orders_behind_a_transfer(chat):
    transfer = ("transfer_to_agent", {"agent_name": "Pipeline"})
    sequence = chat.sequence(agent("asking", confirm("a"), confirm("b")))
    await chat.start(agent("concierge", transfer, transfer, sub_agents=[sequence]), True)
    await chat.send("another order")
    first, second = chat.values("saga_id")
    assert await chat.answer(0) == COMMITTED
    assert chat.state["saga_id"] == first
    assert effects == ["a"]
    assert await chat.answer(1) == COMMITTED
    assert chat.state["saga_id"] == second
    assert effects == ["a", "b"]


@with_chat
async def test_parallel_sequences_pause_and_end_separately(chat):
    orders = [chat.sequence(agent(f"asks_{name}", confirm(name)), name=name) for name in "ab"]
    both = ParallelAgent(name="both", sub_agents=orders)
    await chat.start(
        SequentialAgent(name="app", sub_agents=[both, agent("last", before_agent_callback=lambda **_: mail())]), True
    )
    assert await chat.answer(0) == COMMITTED
    assert await chat.resume() == (ANY, "")
    assert effects == ["a"]
    assert await chat.answer(1) == COMMITTED
    assert effects == ["a", "b", "mail"]
