"""ADK runs an unfinished custom agent again from its start. Of two different choices, at most one commits."""

from typing import Any

import pytest
from google.adk.agents import BaseAgent, ParallelAgent, SequentialAgent
from google.adk.agents.base_agent import BaseAgentState
from google.adk.events import Event, EventActions

from amends.adk import current_saga, saga_stage
from tests.agents.chat import Job, agent, effects, hooks, rehearsed, work
from tests.agents.test_inputs import pause
from tests.agents.test_stages import COMMITTED

UNDONE = ("compensated", ["tea", "undo tea"])


class Coded(BaseAgent):
    """Runs `code`, which yields a dict to change the state, actions to send them, or a sub-agent's name to run it."""

    code: Any

    async def _run_async_impl(self, ctx):
        async for each in self.code(ctx.session.state):
            if isinstance(each, str):
                async for event in self.find_agent(each).run_async(ctx):
                    yield event
            else:
                actions = EventActions(state_delta=each) if isinstance(each, dict) else each
                yield Event(author=self.name, invocation_id=ctx.invocation_id, branch=ctx.branch, actions=actions)


async def buy(name):
    await current_saga().call(name, work, Job(name))


def buying(name):
    return saga_stage(work, request=lambda state: Job(name), name=name)


def changes(key):
    return lambda event: key in event.actions.state_delta


@pytest.mark.parametrize("how", ["own step", "new key", "agent state", "stage", "tool", "nested"])
@pytest.mark.parametrize("pauses", [False, True])
@pytest.mark.parametrize("second", ["tea", "cup"])
@rehearsed
async def test_restarted_agent_commits_one_choice_or_none(chat, how, pauses, second):
    choices = iter(["tea", second])

    async def code(state):
        name = next(choices)
        if how in ("stage", "tool", "nested"):
            yield f"{name}_group" if how == "nested" else name
        else:
            await buy(name)
        if how == "agent state":
            yield EventActions(agent_state={"choice": name})
        yield {"chosen": True, name if how == "new key" else "choice": name}
        if pauses:
            yield "asking"

    options = [agent(name, name) if how == "tool" else buying(name) for name in ("tea", "cup")]
    if how == "nested":
        options = [SequentialAgent(name=f"{each.name}_group", sub_agents=[each]) for each in options]
    root = chat.sequence(Coded(name="buyer", code=code, sub_agents=[*options, pause()]))
    await chat.start(root, True, kill=changes("never" if pauses else "chosen"))
    status, reason = await (chat.answer(0) if pauses else chat.resume())
    assert (status, effects) == (("committed", ["tea"]) if second == "tea" else UNDONE)
    assert second == "tea" or "buyer started again" in reason


@pytest.mark.parametrize("crashes_again", [False, True])
@rehearsed
async def test_choice_that_is_withdrawn_does_not_commit(chat, crashes_again):
    choices = iter(["tea", "", ""])

    async def code(state):
        if name := next(choices):
            await buy(name)
        yield {"choice": name}
        yield "asking"

    await chat.start(chat.sequence(Coded(name="buyer", code=code, sub_agents=[pause()])), True)
    await chat.answer(0, kill=changes("choice" if crashes_again else "never"))
    assert ((await chat.resume())[0], effects) == UNDONE


@pytest.mark.parametrize("owner", ["model", "sequential"])
@pytest.mark.parametrize("second", ["tea", "cup"])
@rehearsed
async def test_callback_that_runs_again_commits_one_choice_or_none(chat, owner, second):
    choices = iter(["tea", second])

    async def choose(callback_context):
        await buy(next(choices))

    buyer = pause() if owner == "model" else SequentialAgent(name="buyer", sub_agents=[pause()])
    buyer.before_agent_callback = choose
    await chat.start(chat.sequence(buyer), True)
    assert ((await chat.answer(0))[0], effects) == (("committed", ["tea"]) if second == "tea" else UNDONE)


@pytest.mark.parametrize("how", ["own step", "stage"])
@pytest.mark.parametrize("stop", ["step", "pause", "parallel pause", "checkpoint", "between"])
@rehearsed
async def test_agent_that_continues_where_it_stopped_keeps_its_steps(chat, how, stop):
    async def code(state):
        for name in ("a", "b", "c"):
            if state.get(name):
                current_saga().keep(*[name] * (stop == "checkpoint"))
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
    assert (await (chat.answer(0) if "pause" in stop else chat.resume()), effects) == (COMMITTED, ["a", "b", "c"])


class Progress(BaseAgentState):
    done: int = 0


class Counting(BaseAgent):
    """Reads its progress from the session's state or its `agent_state`, and overwrites it after each step."""

    in_session: bool

    async def _run_async_impl(self, ctx):
        done = ctx.session.state.get("done", 0) if self.in_session else self._load_agent_state(ctx, Progress)
        for number in range(getattr(done, "done", done or 0), 3):
            await buy("abc"[number])
            actions = EventActions(**{"state_delta" if self.in_session else "agent_state": {"done": number + 1}})
            yield Event(author=self.name, invocation_id=ctx.invocation_id, branch=ctx.branch, actions=actions)


@pytest.mark.parametrize("in_session", [True, False])
@pytest.mark.parametrize("done", [1, 2])
@rehearsed
async def test_agent_that_reads_its_progress_goes_on_to_a_new_step(chat, in_session, done):
    def is_stored(event):
        return (event.actions.agent_state or event.actions.state_delta).get("done") == done

    await chat.start(chat.sequence(Counting(name="buyer", in_session=in_session)), True, kill=is_stored)
    assert (await chat.resume(), effects) == (COMMITTED, ["a", "b", "c"])


@rehearsed
async def test_state_that_a_parent_holds_follows_a_restarted_sequence(chat):
    seen = []

    async def outer(state):
        yield sequence.name
        seen.append((state.get("done"), state["saga_status"]))

    sequence = chat.sequence(Counting(name="buyer", in_session=True))
    await chat.start(Coded(name="outer", code=outer, sub_agents=[sequence]), True, kill=changes("done"))
    await chat.resume()
    assert seen == [(3, "committed")]


@rehearsed
async def test_state_change_of_a_restarted_agent_does_not_hide_an_interrupted_call(chat):
    async def code(state):
        yield {"started": True}
        yield "only"

    hooks["a"] = chat.kill
    await chat.start(chat.sequence(Coded(name="buyer", code=code, sub_agents=[agent("only", "a")])), True)
    assert (await chat.resume(), effects) == (COMMITTED, ["a"])
