"""ADK runs an unfinished custom agent again from its start. Two choices commit only as unproven."""

import asyncio
from contextlib import aclosing, suppress

import pytest
from google.adk.agents import BaseAgent, ParallelAgent, SequentialAgent
from google.adk.events import Event, EventActions

from amends.adk import current_saga
from tests.sdk.adk.chat import agent, effects, hooks, with_chat
from tests.sdk.adk.custom_agents import AFTER_A_SKIP, FORMS, Coded, Counting, buy, changes
from tests.sdk.adk.outcomes import COMMITTED, UNPROVEN, is_undone
from tests.sdk.adk.stages import buying, pause

pytestmark = pytest.mark.slow


def warned(caplog):
    """Return the text of the warnings about skipped steps."""
    return " ".join(each.partition("did not request again: ")[2].partition(";")[0] for each in caplog.messages).strip()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["own step", "agent state", "stage", "tool", "nested", "held stage", "held tool"])
@pytest.mark.parametrize(("second", "pauses"), [("tea", True), ("cup", True), ("cup", False)])
@pytest.mark.parametrize("resume", FORMS)
@with_chat
async def test_restarted_agent_never_commits_two_choices_silently(chat, caplog, how, pauses, second, resume):
    choices = iter(["tea", second])

    async def code(state):
        await buy("first")  # The second run rejoins its path and reads its progress before it chooses.
        state.get("chosen")
        name = next(choices)
        if how in ("own step", "agent state"):
            await buy(name)
        else:
            yield options[name]
        if how == "agent state":
            yield EventActions(agent_state={"choice": name})
        yield {"chosen": True, "choice": name}
        if pauses:
            yield "asking"

    options = {name: agent(name, name) if "tool" in how else buying(name) for name in ("tea", "cup")}
    if how == "nested":
        options = {name: SequentialAgent(name=f"{name}_group", sub_agents=[each]) for name, each in options.items()}
    children = [] if "held" in how else options.values()
    root = chat.sequence(Coded(name="buyer", code=code, sub_agents=[*children, pause()]), resume=resume)

    await chat.start(root, True, kill=changes("never" if pauses else "chosen"))
    status, reason = await (chat.answer(0) if pauses else chat.resume())

    if second == "tea":
        expected = AFTER_A_SKIP[resume] if "stage" in how or how == "nested" else COMMITTED
        assert status == expected[0]
        assert effects == ["first", "tea"]
        assert warned(caplog) == ""
    elif pauses or resume == "rerun":
        assert is_undone(status)
        assert "started again" in reason
    else:  # An agent that continues midway would do the same.
        assert status == "unproven"
        assert effects == ["first", "tea", "cup"]
        assert warned(caplog).startswith("work_" if "tool" in how else "tea")


@pytest.mark.parametrize("second", ["tea", "cup"])
@pytest.mark.parametrize("resume", FORMS)
@with_chat
async def test_agent_state_does_not_hide_a_sub_agents_step(chat, caplog, second, resume):
    choices = iter(["tea", second])

    async def code(state):
        yield next(choices)
        yield EventActions(agent_state={"done": True}, state_delta={"done": True})

    root = chat.sequence(Coded(name="buyer", code=code, sub_agents=[buying("tea"), buying("cup")]), resume=resume)
    await chat.start(root, True, kill=changes("done"))
    status, _ = await chat.resume()
    assert is_undone(status) if resume == "rerun" else (status, warned(caplog)[:4]) == ("unproven", "tea_")


@pytest.mark.parametrize("stop", ["unfinished sub-agent", "interrupted step", "interrupted stage"])
@with_chat
async def test_visible_change_of_branch_rolls_back_by_default(chat, stop):
    choices = iter(["tea", "cup"])

    async def code(state):
        yield next(choices)
        if stop == "interrupted step":
            await buy("wrap")
        yield "wrap"

    hooks["never" if "sub-agent" in stop else "wrap"] = chat.kill
    buyer = Coded(name="buyer", code=code, sub_agents=[agent("tea", "tea"), agent("cup", "cup"), buying("wrap")])
    await chat.start(chat.sequence(buyer), True, kill=lambda event: "sub-agent" in stop and chat.responses())
    status, reason = await chat.resume()
    assert is_undone(status)
    assert "buyer started again" in reason


@pytest.mark.parametrize("second", ["tea", "cup"])
@with_chat
async def test_keep_of_a_sub_agent_leaves_out_the_steps_that_it_skipped(chat, second):
    choices = iter(["tea", second])
    database = []

    async def inner(state):
        await buy(next(choices))
        yield {"chosen": True}

    async def outer(state):
        if database:
            current_saga().keep("inner")
        else:
            yield "inner"
            database.append("inner")
        yield {"done": True}

    buyer = Coded(name="buyer", code=outer, sub_agents=[Coded(name="inner", code=inner)])
    await chat.start(chat.sequence(buyer, resume="rerun"), True, kill=changes("chosen"))
    database.clear()
    await chat.resume(kill=changes("done"))
    status, _ = await chat.resume()
    assert (status, effects) == ("committed", ["tea"]) if second == "tea" else is_undone(status)


@pytest.mark.parametrize("child", ["left early", "with a callback"])
@with_chat
async def test_rerun_knows_the_owner_of_a_step_that_follows_a_sub_agent(chat, child):
    choices = iter(["tea", "cup"])

    class Buyer(BaseAgent):
        async def _run_async_impl(self, ctx):
            async with aclosing(self.sub_agents[0].run_async(ctx)) as events:
                async for event in events:
                    yield event
                    if child == "left early":
                        break
            await buy(next(choices))
            yield Event(author=self.name, invocation_id=ctx.invocation_id, actions=EventActions(state_delta={"x": 1}))

    advisor = agent("advisor", after_agent_callback=(lambda **_: None) if "callback" in child else None)
    await chat.start(chat.sequence(Buyer(name="buyer", sub_agents=[advisor]), resume="rerun"), True, kill=changes("x"))
    assert is_undone((await chat.resume())[0])


@pytest.mark.parametrize("crashes_again", [False, True])
@pytest.mark.parametrize("resume", FORMS)
@with_chat
async def test_withdrawn_choice_has_no_plain_commit(chat, crashes_again, resume):
    choices = iter(["tea", "", ""])

    async def code(state):
        if name := next(choices):
            await buy(name)
        yield {"choice": name}
        yield "asking"

    await chat.start(chat.sequence(Coded(name="buyer", code=code, sub_agents=[pause()]), resume=resume), True)
    await chat.answer(0, kill=changes("choice" if crashes_again else "never"))
    status, _ = await chat.resume()
    assert is_undone(status) if resume == "rerun" else status == "unproven"


@pytest.mark.parametrize("how", ["own step", "model", "tool"])
@pytest.mark.parametrize("stop", ["after a", "inside b"])
@pytest.mark.parametrize(("resume", "resumable"), [(True, True), (True, False), ("rerun", True)])
@with_chat
async def test_code_with_a_database_of_its_own_commits(chat, caplog, how, stop, resume, resumable):
    database = set()

    async def code(state):
        for name in "abc":
            if name in database:
                current_saga().keep(*[name] * (resume == "rerun"))
                continue
            if how == "model":
                yield name
            else:
                await buy(name)
            database.add(name)
            if (name, stop) == ("a", "after a"):
                chat.kill()
                await asyncio.Event().wait()

    async def buy_all():
        return [each async for each in code({})]

    # Without a resume, a model makes its interrupted call again.
    models = [agent(name, *[name] * (1 + (not resumable))) for name in "abc"]
    buyer = Coded(name="buyer", code=code, sub_agents=models)
    buyer = agent("buyer", *[("buy_all", {})] * 2, tool=buy_all) if how == "tool" else buyer
    hooks["b" if stop == "inside b" else "never"] = chat.kill

    await chat.start(chat.sequence(buyer, resume=resume), resumable)
    outcome = await chat.send(*["go"] * (not resumable), invocation_id=chat.events[0].invocation_id)

    assert outcome == (UNPROVEN if resume is True else COMMITTED)
    assert effects == ["a", "b", "c"]
    assert warned(caplog).startswith("work_" if how == "model" else "a") == (resume is True)


@pytest.mark.parametrize("stop", ["between turns", "inside a turn"])
@with_chat
async def test_agent_that_continues_a_loop_runs_its_sub_agent_for_each_item(chat, stop):
    async def code(state):
        for number in range(state.get("done", 0), 3):
            worker.model.calls += [("work", {"name": "abc"[number]})] * ("abc"[number] not in effects)
            yield "worker"
            yield {"done": number + 1}

    hooks["b" if stop == "inside a turn" else "never"] = chat.kill
    worker = agent("worker")
    root = chat.sequence(Coded(name="buyer", code=code, sub_agents=[worker]))
    await chat.start(root, True, kill=changes("done" if stop == "between turns" else "never"))
    assert await chat.resume() == (UNPROVEN if stop == "between turns" else COMMITTED)
    assert effects == ["a", "b", "c"]
    assert sum(bool(each.actions.end_of_agent) for each in chat.events if each.author == "worker") == 3


@pytest.mark.parametrize("owner", ["model", "sequential"])
@pytest.mark.parametrize("second", ["tea", "cup"])
@with_chat
async def test_callback_that_runs_again_commits_one_choice_or_none(chat, owner, second):
    choices = iter(["tea", second])

    async def choose(callback_context):
        await buy(next(choices))

    buyer = pause() if owner == "model" else SequentialAgent(name="buyer", sub_agents=[pause()])
    buyer.before_agent_callback = choose
    await chat.start(chat.sequence(buyer), True)
    assert ((await chat.answer(0))[0], effects) == (
        ("committed", ["tea"]) if second == "tea" else ("compensated", ["tea", "undo tea"])
    )


@pytest.mark.parametrize("how", ["own step", "stage"])
@pytest.mark.parametrize("stop", ["step", "pause", "parallel pause", "checkpoint", "between"])
@with_chat
async def test_agent_that_continues_where_it_stopped_keeps_its_steps(chat, how, stop):
    async def code(state):
        for name in ("a", "b", "c"):
            if state.get(name):
                continue
            if name == "b" and stop == "pause":
                yield "asking"
            if how == "stage":
                yield name
            else:
                await buy(name)
            yield EventActions(state_delta={name: True}, agent_state={"done": name} if stop == "checkpoint" else None)

    buyer = Coded(name="buyer", code=code, sub_agents=[*map(buying, "abc"), *[pause()] * (stop == "pause")])
    hooks["b" if stop == "step" else "never"] = chat.kill
    root = chat.sequence(ParallelAgent(name="both", sub_agents=[buyer, pause()]) if "parallel" in stop else buyer)
    await chat.start(root, True, kill=changes("a" if stop in ("checkpoint", "between") else "never"))
    expected = UNPROVEN if stop in ("checkpoint", "between") else COMMITTED  # A second choice looks the same.
    assert await (chat.answer(0) if "pause" in stop else chat.resume()) == expected
    assert effects == ["a", "b", "c"]


@pytest.mark.parametrize("in_session", [True, False])
@pytest.mark.parametrize("done", [1, 2])
@with_chat
async def test_agent_that_reads_its_progress_goes_on_to_a_new_step(chat, in_session, done):
    def is_stored(event):
        return (event.actions.agent_state or event.actions.state_delta).get("done") == done

    await chat.start(chat.sequence(Counting(name="buyer", in_session=in_session)), True, kill=is_stored)
    assert await chat.resume() == (UNPROVEN if in_session else COMMITTED)
    assert effects == ["a", "b", "c"]


@with_chat
async def test_state_that_a_parent_holds_follows_a_restarted_sequence(chat):
    seen = []

    async def outer(state):
        yield sequence.name
        seen.append((state.get("done"), state["saga_status"]))

    sequence = chat.sequence(Counting(name="buyer", in_session=True))
    await chat.start(Coded(name="outer", code=outer, sub_agents=[sequence]), True, kill=changes("done"))
    await chat.resume()
    assert seen == [(3, "committed")]


@with_chat
async def test_state_change_of_a_restarted_agent_does_not_hide_an_interrupted_call(chat):
    async def code(state):
        yield {"started": True}
        yield "only"

    hooks["a"] = chat.kill
    await chat.start(chat.sequence(Coded(name="buyer", code=code, sub_agents=[agent("only", "a")])), True)
    assert await chat.resume() == COMMITTED
    assert effects == ["a"]


@pytest.mark.parametrize("how", ["handles an error", "ends the invocation", "stops waiting"])
@with_chat
async def test_custom_agent_that_finishes_in_an_unusual_way_commits(chat, how):
    class Unusual(BaseAgent):
        async def _run_async_impl(self, ctx):
            if how == "handles an error":
                with suppress(RuntimeError):
                    async for event in self.sub_agents[0].run_async(ctx):
                        yield event
            if how == "stops waiting":
                hooks["a"] = (task := asyncio.create_task(buy("a"))).cancel
                await asyncio.wait([task])
                await buy("b")
            else:
                await buy("a")
            ctx.end_invocation = how == "ends the invocation"
            yield Event(author=self.name, invocation_id=ctx.invocation_id)

    outcome = await chat.start(chat.sequence(Unusual(name="unusual", sub_agents=[agent("failing", ("crash", {}))])))
    assert outcome == (UNPROVEN if how == "stops waiting" else COMMITTED)
    assert effects[0] == "a"


@with_chat
async def test_nested_sequence_cannot_be_stricter_than_the_outer_one(chat):
    status, reason = await chat.start(chat.sequence(chat.sequence(buying("a"), name="inner", resume="rerun")))
    assert status == "compensated"
    assert effects == []
    assert 'set resume="rerun" on the outer' in reason


@with_chat
async def test_parallel_sequences_each_find_their_recorded_results(chat):
    database = set()

    def buyer(name):
        async def code(state):
            if name not in database:
                await buy(name)
                database.add(name)
                if len(database) == 2:
                    chat.kill()
                await asyncio.Event().wait()
            yield {name: True}

        return chat.sequence(Coded(name=name, code=code), name=f"{name}_order")

    await chat.start(ParallelAgent(name="both", sub_agents=[buyer("tea"), buyer("cup")]), True)
    await chat.resume()
    assert chat.values("saga_status").count("committed") == 2
    assert sorted(effects) == ["cup", "tea"]
