"""A saga commits only when every question to the user has been answered, and every approval given."""

from unittest.mock import ANY

import pytest
from google.adk.agents import LlmAgent, LoopAgent, ParallelAgent, SequentialAgent
from google.adk.tools import LongRunningFunctionTool
from google.adk.workflow import Workflow
from google.genai import types

from amends.adk import saga_stage, saga_tool
from tests.sdk.adk.apps import Custom
from tests.sdk.adk.chat import WORK, Chat, Job, Model, agent, effects, hooks, with_chat, work
from tests.sdk.adk.custom_agents import buy
from tests.sdk.adk.nesting import in_workflow, router
from tests.sdk.adk.outcomes import COMMITTED, RUNNING
from tests.sdk.adk.stages import asking, planner, stage

pytestmark = pytest.mark.slow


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
        assert effects == []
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
    assert effects == ["a"]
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
    reason = "asking paused, but the app is not resumable: set ResumabilityConfig(is_resumable=True)"
    assert outcome == await chat.answer(0) == ("compensated", reason)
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
async def test_custom_agent_that_has_finished_beside_a_question_does_not_run_again(chat):
    both = ParallelAgent(name="both", sub_agents=[Custom(name="custom", sub_agents=[stage("a")]), asking("b")])
    await chat.start(chat.sequence(both), True)
    assert await chat.answer(0) == COMMITTED
    assert effects == ["a", "b"]


@with_chat
async def test_agent_that_speaks_while_it_waits_may_call_tools_after_the_answer(chat):
    def review():
        return {"status": "pending"}

    clerk = agent("clerk", ("review", {}), tool=LongRunningFunctionTool(review), says=["Please wait."])
    clerk.tools.append(WORK)
    await chat.start(chat.sequence(clerk), True)
    clerk.model.calls.append(("work", {"name": "a"}))
    assert await chat.answer(0) == COMMITTED
    assert effects == ["a"]


@with_chat
async def test_step_of_a_tool_beside_a_question_is_kept(chat):
    async def book():
        await buy("a")

    await chat.start(chat.sequence(agent("clerk", [("book", {}), confirm("b")], tool=book)), True)
    assert await chat.answer(0) == COMMITTED
    assert effects == ["a", "b"]


@with_chat
async def test_rewound_order_rolls_back_at_its_idle_timeout(chat):
    await chat.start(chat.sequence(agent("asking", "a", confirm("never"), "b")), True)
    invocation = chat.events[0].invocation_id
    await chat.runner().rewind_async(user_id="u", session_id="s", rewind_before_invocation_id=invocation)
    assert await chat.send("again") == COMMITTED
    saga = await chat.rehearsal.settled(chat.values("saga_id")[0])
    assert saga.failure.reason == "IDLE_TIMEOUT"
    assert sorted(effects) == ["a", "b", "undo a"]


@with_chat
async def test_step_whose_approval_was_rewound_is_undone_by_a_refusal(chat):
    asking = agent("asking", confirm("a"), confirm("other"), confirm("b"))
    await chat.start(chat.sequence(asking), True)
    await chat.send("another order")
    second = chat.events[-1].invocation_id
    await chat.answer(0)
    await chat.runner().rewind_async(user_id="u", session_id="s", rewind_before_invocation_id=second)
    assert (await chat.answer(0, confirmed=False))[0] == "compensated"
    assert effects == ["a", "undo a"]


@with_chat
async def test_agents_transfer_back_and_forth_around_pauses(chat):
    def transfer(name):
        return ("transfer_to_agent", {"agent_name": name})

    junior = agent("junior", confirm("b"), transfer("senior"), "d", confirm("e"))
    senior = agent("senior", "a", transfer("junior"), confirm("c"), transfer("junior"), sub_agents=[junior])
    await chat.start(Workflow(name="app", edges=[("START", chat.sequence(senior, agent("last", "f")), mail)]), True)
    assert [await chat.answer(number) for number in range(3)] == [RUNNING, RUNNING, COMMITTED]
    assert effects == [*"abcdef", "mail"]


@with_chat
async def test_user_can_cancel_a_paused_order(chat):
    await chat.start(concierge(chat.sequence(agent("asking", "a", confirm("never")))), True)
    outcome = await chat.answer(0, state_delta={"saga_abort": "changed my mind"})
    assert outcome == ("compensated", "changed my mind")
    assert effects == ["a", "undo a"]


@with_chat
async def test_agent_that_an_outside_question_silences_does_not_count_as_finished(chat):
    root = Custom(
        name="app", sub_agents=[agent("outside", ("approve", {})), chat.sequence(agent("inside", "a", asks=False))]
    )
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


@pytest.mark.parametrize("place", ["root", "router", "workflow"])
@pytest.mark.parametrize("confirmed", [True, False])
@with_chat
async def test_pipeline_of_the_guide_survives_a_crash_at_any_event(chat, place, confirmed):
    """It has a planner, parallel stages with an approval, and a message after the outcome."""
    for number in range(1, 60):
        effects.clear()
        chat = Chat(chat.rehearsal)
        charge = saga_stage(work, input_key="plan", require_confirmation=True)
        both = ParallelAgent(name="both", sub_agents=[stage("a"), charge])
        after = {"after_commit": [stage("thanks")], "after_rollback": [stage("sorry")]}
        order = chat.sequence(planner(*['{"name": "b"}'] * 3), both, stage("c"), **after)
        roots = {"router": router, "workflow": in_workflow}

        def kill(event, chat=chat, number=number):
            return len(chat.events) == number

        await chat.start(roots.get(place, lambda each: each)(order), True, kill=kill)
        if chat.process.dead:
            await chat.resume()
        await chat.answer(0, confirmed=confirmed, kill=kill)
        if chat.process.dead:
            await chat.resume()

        assert effects == (["a", "b", "c", "thanks"] if confirmed else ["a", "undo a", "sorry"]), number
        if len(chat.events) < number:
            return

    pytest.fail("the run has more events than were tried")
