"""One intended call has one effect, whether ADK replays it after a crash or the model repeats it."""

from dataclasses import dataclass, field
from uuid import uuid4

import pytest
from google.adk.agents import BaseAgent
from google.adk.events import Event, EventActions
from google.adk.tools import AgentTool

from amends import Rejected
from amends.adk import current_saga, saga_stage, saga_tool
from tests.sdk.adk.chat import Job, agent, effects, hooks, jobs, record, with_chat, work
from tests.sdk.adk.processes import stored_session

pytestmark = pytest.mark.slow

COMMITTED = ("committed", "")


@dataclass
class Note:
    key: str = field(default_factory=lambda: uuid4().hex)


@dataclass
class Payment:
    payee: str
    reference: str = field(default_factory=lambda: uuid4().hex)
    notes: list[Note] = field(default_factory=list)
    stamp: str = ""

    def __post_init__(self):
        self.payee = self.payee.lower()
        self.stamp = self.stamp or (uuid4().hex if self.payee == "stamped" else "")


@jobs.step
async def pay(payment: Payment) -> Payment:
    if payment.payee == "busy" and "refused" not in effects:
        effects.append("refused")
        raise Rejected("try later")
    record(payment.payee)
    return payment


@pay.compensate
async def refund(payment: Payment, response: Payment | None) -> None:
    effects.append(f"undo {payment.payee}")


@jobs.step
async def count(job: Job) -> Job:
    return Job(job.name, len(effects))


@jobs.step(read_only=True)
async def recount(job: Job) -> Job:
    return await count.function(job)


def paying(*arguments, **options):
    return agent("cashier", *(("pay", each) for each in arguments), tool=saga_tool(pay, **options))


@pytest.mark.parametrize(
    ("first", "second", "count"),
    [
        ({"payee": "a"}, {"payee": "a"}, 1),
        ({"payee": "a", "notes": [{}]}, {"notes": [{}], "payee": "A"}, 1),
        ({"payee": "a"}, {"payee": "a", "notes": [], "stamp": ""}, 1),
        ({"payee": "stamped"}, {"payee": "stamped"}, 1),
        ({"payee": "a", "reference": "1"}, {"payee": "a", "reference": "2"}, 2),
        ({"payee": "a"}, {"payee": "a", "notes": [{}]}, 2),
    ],
)
@with_chat
async def test_generated_values_do_not_make_a_repeat_a_new_call(chat, first, second, count):
    assert await chat.start(chat.sequence(paying(first, second))) == COMMITTED
    assert len(effects) == count
    assert (chat.responses()[1] == {"already_done": True, "result": chat.responses()[0]}) == (count == 1)


@pytest.mark.parametrize("repeatable", [False, True])
@with_chat
async def test_replayed_call_sends_its_recorded_request(chat, repeatable):
    hooks["stamped"] = chat.kill
    await chat.start(chat.sequence(paying({"payee": "stamped"}, repeatable=repeatable)), True)
    assert await chat.resume() == COMMITTED
    assert effects == ["stamped"]
    assert [each["payee"] for each in chat.responses()] == ["stamped"]


@pytest.mark.parametrize("repeatable", [False, True])
@with_chat
async def test_returning_to_an_earlier_choice_runs_or_says_that_it_did_not(chat, repeatable):
    tool = saga_tool(work, output_key="seat", repeatable=repeatable)
    await chat.start(chat.sequence(agent("only", "1A", "2B", "1A", tool=tool)))
    assert effects == ["1A", "2B", "1A"][: 2 + repeatable]
    assert chat.state["seat"]["name"] == effects[-1]
    assert ("already_done" in chat.responses()[-1]) == (not repeatable)


@with_chat
async def test_equal_calls_in_one_response_run_once(chat):
    await chat.start(chat.sequence(agent("only", [("work", {"name": "a"})] * 2)))
    assert effects == ["a"]
    assert ["already_done" in each for each in chat.responses()] == [False, True]


@with_chat
async def test_rejected_call_runs_again(chat):
    await chat.start(chat.sequence(paying({"payee": "busy"}, {"payee": "busy"}, abort_on_rejection=False)))
    assert effects == ["refused", "busy"]


@pytest.mark.parametrize("delegated", [False, True])
@with_chat
async def test_read_only_tool_reads_again(chat, delegated):
    reader = agent("reader", ("count", {"name": "n"}), "a", ("count", {"name": "n"}))
    reader.tools.append(saga_tool(count, read_only=True, output_key="seen"))
    boss = agent("boss", ("reader", {"request": "go"}), tool=AgentTool(reader))
    await chat.start(chat.sequence(boss if delegated else reader))
    assert chat.state["seen"]["size"] == 1


@with_chat
async def test_tool_whose_step_declares_read_only_reads_again(chat):
    reader = agent("reader", ("recount", {"name": "n"}), "a", ("recount", {"name": "n"}))
    reader.tools.append(saga_tool(recount, output_key="seen"))
    await chat.start(chat.sequence(reader))
    assert chat.state["seen"]["size"] == 1


@pytest.mark.parametrize("tool", ["work", "book"])
@pytest.mark.parametrize("second", ["1A", "2B"])
@pytest.mark.parametrize("crashes_again", [False, True])
@with_chat
async def test_agent_tool_that_chooses_differently_after_a_crash_rolls_back(chat, tool, second, crashes_again):
    async def book(name: str):
        await current_saga().call(f"book_{name.lower()}", work(Job(name)))

    helper = agent("helper", (tool, {"name": "1A"}))
    helper.tools.append(book)
    boss = agent("boss", ("book", {"name": "x"}), ("helper", {"request": "go"}), tool=AgentTool(helper))
    boss.tools.append(book)
    hooks["1A"] = chat.kill

    await chat.start(chat.sequence(boss), True)
    helper.model.calls.append((tool, {"name": second}))
    await chat.resume(kill=lambda event: crashes_again and event.get_function_responses())
    status, reason = await chat.resume()

    if second == "1A":
        assert status == "committed"
        assert effects == ["x", "1A"]
    else:
        assert status == "compensated"
        assert sorted(effects) == ["1A", "2B", "undo 1A", "undo 2B", "undo x", "x"]
        assert ("helper ran again after a crash" if tool == "work" else "book_1a") in reason


@pytest.mark.parametrize("second", ["1A", "2B"])
@with_chat
async def test_retry_of_an_invocation_that_cannot_resume_rolls_back_its_forgotten_steps(chat, second):
    hooks["1A"] = chat.kill
    await chat.start(chat.sequence(agent("only", "x", "1A", second)))
    assert (await chat.send("go", invocation_id=chat.events[0].invocation_id))[0] == "compensated"
    assert sorted(effects) == sorted(f"{undo}{name}" for name in {"x", "1A", second} for undo in ("", "undo "))


@with_chat
async def test_crash_after_the_commit_does_not_rebuild_the_last_steps(chat):
    hooks["a"] = chat.kill
    await chat.start(chat.sequence(agent("only"), then=lambda state: [pay(Payment("a"))]), True)
    assert await chat.resume() == COMMITTED
    assert effects == ["a"]


@with_chat
async def test_calls_that_only_a_callback_sets_apart_roll_back(chat):
    cashier = paying({"payee": "a"}, {"payee": "a"})
    hooks["a"] = chat.kill
    cashier.before_tool_callback = lambda tool, args, tool_context: args.update(stamp=uuid4().hex)
    await chat.start(chat.sequence(cashier), True)
    assert "set repeatable=True" in (await chat.resume())[1]
    assert effects == ["a", "undo a"]


@with_chat
async def test_agent_tool_that_an_earlier_release_left_interrupted_keeps_one_choice(chat):
    async def book(name: str):
        await current_saga().call(f"book_{name}", work(Job(name)))

    helper = agent("helper", ("book", {"name": "a"}), ("book", {"name": "b"}), tool=book)
    hooks["a"] = chat.kill
    await chat.start(chat.sequence(agent("boss", ("helper", {"request": "go"}), tool=AgentTool(helper))), True)
    for event in stored_session(chat._store).events:
        event.custom_metadata = None  # That release did not count the steps before the call.
    assert (await chat.resume())[0] == "compensated"
    assert sorted(effects) == ["a", "b", "undo a", "undo b"]


@pytest.mark.parametrize("chooser", ["custom agent", "tool", "callback"])
@pytest.mark.parametrize("second", ["tea", "cup"])
@with_chat
async def test_own_code_that_chooses_differently_after_a_crash_rolls_back(chat, chooser, second):
    choices = iter(["tea", second])
    hooks["tea"] = chat.kill

    async def buy(callback_context=None):
        await current_saga().call(f"buy_{(name := next(choices))}", work(Job(name)))

    async def buy_cheapest():
        await buy()

    class Buyer(BaseAgent):
        async def _run_async_impl(self, ctx):
            await buy()
            yield Event(author=self.name, invocation_id=ctx.invocation_id)

    buyer = {
        "custom agent": Buyer(name="buyer"),
        "tool": agent("buyer", ("buy_cheapest", {}), tool=buy_cheapest),
        "callback": agent("buyer", before_agent_callback=buy),
    }[chooser]

    await chat.start(chat.sequence(buyer), True)
    status, _ = await chat.resume()

    undone = ("compensated", ["cup", "tea", "undo cup", "undo tea"])
    assert (status, sorted(effects)) == (("committed", ["tea"]) if second == "tea" else undone)


@pytest.mark.parametrize("second", ["tea", "cup"])
@with_chat
async def test_resume_keeps_the_own_steps_of_finished_work(chat, second):
    def calls(name):
        async def callback(**_):
            await current_saga().call(name, work(Job(name)))

        return callback

    class Buyer(BaseAgent):
        async def _run_async_impl(self, ctx):
            if ctx.session.state.get("bought"):
                current_saga().keep("saved")
            else:
                await calls("saved")()
                actions = EventActions(state_delta={"bought": True})
                yield Event(author=self.name, invocation_id=ctx.invocation_id, actions=actions)
            await calls(next(choices))()
            yield Event(author=self.name, invocation_id=ctx.invocation_id)

    choices = iter(["tea", second])
    hooks["tea"] = chat.kill
    first = agent("first", before_model_callback=calls("before"), after_agent_callback=calls("after"))
    await chat.start(chat.sequence(first, Buyer(name="buyer")), True)
    status, reason = await chat.resume()
    unclaimed = reason.rpartition(": ")[2].partition(";")[0]
    assert (status, unclaimed) == (COMMITTED if second == "tea" else ("compensated", "tea"))


@pytest.mark.parametrize("killed", [False, True])
@with_chat
async def test_retry_of_an_invocation_that_cannot_resume_does_not_repeat_a_commit(chat, killed):
    root = chat.sequence(
        saga_stage(work, request=lambda state: Job("a")),
        after_commit=[saga_stage(work, request=lambda state: Job("mail"), name="mail")],
    )
    await chat.start(root, kill=lambda event: killed and event.author == "mail")
    assert await chat.send("go", invocation_id=chat.events[0].invocation_id) == COMMITTED
    assert effects == ["a", "mail"]
