"""A step gets the values of its own order: with their secrets, as last changed, and as the user approved them."""

import json
from dataclasses import dataclass, field
from typing import Annotated
from uuid import uuid4

import pytest
from google.adk.agents import BaseAgent, LoopAgent
from google.adk.events import Event
from google.adk.models.llm_response import LlmResponse
from google.adk.plugins.base_plugin import BasePlugin
from google.adk.tools import AgentTool
from google.adk.tools.base_toolset import BaseToolset
from google.genai import types
from pydantic import AfterValidator, BaseModel, Field, PlainSerializer, field_serializer

from amends.adk import saga_stage, saga_tool
from amends.adk._payloads.values import to_json
from tests.sdk.adk.chat import Job, agent, effects, jobs, record, with_chat, work
from tests.sdk.adk.custom_agents import Sets
from tests.sdk.adk.models import silent_after
from tests.sdk.adk.outcomes import COMMITTED
from tests.sdk.adk.payload_steps import Hold, capture, hold
from tests.sdk.adk.stages import Plan, editing, pause, planner

pytestmark = pytest.mark.slow


@dataclass
class Transfer:
    cents: int
    reference: str = field(default_factory=lambda: uuid4().hex)


@dataclass
class SignedTransfer(Transfer):
    signature: str = field(default="", repr=False)


@jobs.step
async def wire(request: Transfer) -> None:
    record((request.cents, request.reference))


@jobs.step
async def wire_signed(request: SignedTransfer) -> None:
    record((request.cents, request.reference))


class Holds(BaseToolset):
    def __init__(self, key):
        super().__init__()
        self.key = key

    async def get_tools(self, readonly_context=None):
        return [saga_tool(hold, output_key=self.key, read_only=True)]


def holding(key, how="stage"):
    if how in ("toolset", "delegate"):
        holder = agent(f"holder_{key}", ("hold", {"name": key}), tool=Holds(key))
        call = (holder.name, {"request": "go"})
        return holder if how == "toolset" else agent(f"boss_{key}", call, tool=AgentTool(holder))
    return saga_stage(hold, request=lambda state: Job(key), output_key=key, read_only=True, name=f"hold_{key}")


def capturing(key):
    return saga_stage(capture, input_key=key, read_only=True, name=f"capture_{key}")


@pytest.mark.parametrize("how", ["stage", "toolset", "delegate", "after_commit"])
@with_chat
async def test_each_key_keeps_its_own_secret_across_a_pause(chat, how):
    agents = [holding("a", how), holding("b", how), pause(), capturing("a"), capturing("b")]
    await chat.start(chat.sequence(after_commit=agents) if how == "after_commit" else chat.sequence(*agents), True)
    assert await chat.answer(0) == COMMITTED
    assert effects == ["held token-a", "held token-b"]
    assert "token-" not in str([chat.events, chat.state])


@with_chat
async def test_edited_response_with_a_secret_rolls_back(chat):
    editor = editing(lambda state: state.update({"a": {"status": "checked"}}))
    _, reason = await chat.start(chat.sequence(holding("a"), editor, capturing("a")))
    assert reason.endswith("leave the response unchanged, and make the edit in request=")
    assert effects == []


@with_chat
async def test_response_that_request_edits_keeps_its_secret(chat):
    last = saga_stage(capture, request=lambda state: {**state["a"], "status": "checked"}, read_only=True)
    assert await chat.start(chat.sequence(holding("a"), last)) == COMMITTED
    assert effects == ["checked token-a"]


COPIES = {
    "edited": (lambda held: {**held, "status": "checked"}, lambda state: state["copy"]),
    "nested": (lambda held: {"holds": [held]}, lambda state: state["copy"]["holds"][0]),
    "text": (json.dumps, lambda state: json.loads(state["copy"])),
}


@pytest.mark.parametrize("reader", ["request", "then"])
@pytest.mark.parametrize("how", COPIES)
@with_chat
async def test_copy_that_has_lost_its_secret_rolls_back(chat, how, reader):
    copy, read = COPIES[how]
    agents = [holding("a"), editing(lambda state: state.update({"copy": copy(state["a"])}))]
    if reader == "then":
        root = chat.sequence(*agents, then=lambda state: [capture(Hold(**read(state)))])
    else:
        root = chat.sequence(*agents, saga_stage(capture, request=read, read_only=True))
    status, reason = await chat.start(root)
    assert status == "compensated"
    assert effects == []
    assert "sensitive field 'token'" in reason


class Account(BaseModel):
    status: str
    number: Annotated[str, PlainSerializer(lambda number: "****")]


@jobs.step
async def open_account(request: Account) -> Account:
    record(request.number)
    return request


@with_chat
async def test_copy_that_holds_a_mask_rolls_back(chat):
    given = Account(status="new", number="4242")
    first = saga_stage(open_account, request=lambda state: given, output_key="a", read_only=True)
    editor = editing(lambda state: state.update({"copy": {**state["a"], "status": "checked"}}))
    root = chat.sequence(first, editor, saga_stage(open_account, name="again", input_key="copy", read_only=True))
    status, reason = await chat.start(root)
    assert status == "compensated"
    assert effects == ["4242"]
    assert "sensitive field 'number'" in reason


@pytest.mark.parametrize("how", ["plan", "tool"])
@with_chat
async def test_response_that_a_model_passes_on_without_its_secret_rolls_back(chat, how):
    caller = agent("caller", ("capture", {"status": "held"}), tool=saga_tool(capture, read_only=True))
    agents = [caller] if how == "tool" else [planner('{"status": "held"}'), capturing("plan")]
    status, reason = await chat.start(chat.sequence(holding("a"), *agents))
    assert status == "compensated"
    assert effects == []
    assert "sensitive field 'token'" in reason


@pytest.mark.parametrize("token", ["token-a", ""])
@with_chat
async def test_edited_copy_can_be_given_its_secret_or_an_empty_one(chat, token):
    editor = editing(lambda state: state.update({"copy": {"status": "checked", **({} if token else {"token": ""})}}))
    last = saga_stage(capture, request=lambda state: {"token": state["a"]["token"], **state["copy"]}, read_only=True)
    assert await chat.start(chat.sequence(holding("a"), editor, last)) == COMMITTED
    assert effects == [f"checked {token}"]


@pytest.mark.parametrize("how", ["callback", "plugin", "in place"])
@with_chat
async def test_stage_reads_a_plan_as_it_was_last_changed(chat, how):
    capped = {"name": "capped", "size": 1}

    class Cap(BasePlugin):
        async def on_event_callback(self, *, invocation_context, event):
            if "plan" in event.actions.state_delta:
                event.actions.state_delta["plan"] = capped

    agents = [planner('{"name": "raw"}', output_schema=Plan)]
    key = "capped" if how == "callback" else "plan"
    agents[0].after_model_callback = lambda callback_context, **_: callback_context.state.update({"capped": capped})
    chat.plugins += [Cap("cap")] if how == "plugin" else []
    agents += [Sets(name="cap", values={"plan": capped})] if how == "in place" else []
    assert await chat.start(chat.sequence(*agents, saga_stage(work, input_key=key))) == COMMITTED
    assert effects == ["capped"]


@with_chat
async def test_stage_runs_the_request_that_was_approved(chat):
    prices = iter([100, 9000])
    asking = saga_stage(wire, request=lambda state: Transfer(next(prices)), require_confirmation=True, read_only=True)
    await chat.start(chat.sequence(asking), True)
    shown = chat.questions[0].args["originalFunctionCall"]["args"]
    assert await chat.answer(0) == COMMITTED
    assert effects == [(100, shown["reference"])]


@with_chat
async def test_stage_asks_again_if_a_request_with_secrets_has_changed(chat):
    prices = iter([100, 9000, 9000])
    options = {"require_confirmation": True, "read_only": True}
    asking = saga_stage(wire_signed, request=lambda state: SignedTransfer(next(prices), signature="s"), **options)
    await chat.start(chat.sequence(asking), True)
    assert await chat.answer(0) == ("running", "")
    assert effects == []
    shown = chat.questions[1].args["originalFunctionCall"]["args"]
    assert await chat.answer(1) == COMMITTED
    assert effects == [(9000, shown["reference"])]


@pytest.mark.parametrize("step", [wire, wire_signed])
@with_chat
async def test_tool_runs_the_request_that_was_approved_or_rolls_back(chat, step):
    tool = saga_tool(step, name="pay", require_confirmation=True, read_only=True)
    payer = agent("payer", ("pay", {"cents": 1}), tool=tool)
    payer.before_tool_callback = lambda tool, args, tool_context: args.update(cents=tool_context.state["price"])

    await chat.start(chat.sequence(payer), True, state_delta={"price": 100})

    asked = chat.questions[0].args["toolConfirmation"]
    assert '"cents": 100' in asked["hint"]

    status, reason = await chat.answer(0, state_delta={"price": 9000})
    if step is wire:
        assert status == "committed"
        assert effects == [(100, asked["payload"]["reference"])]
    else:
        assert status == "compensated"
        assert effects == []
        assert "changed after the user had approved" in reason


@with_chat
async def test_last_steps_get_a_mapping_with_changes_in_place_and_defaults(chat):
    def then(state):
        return [work(Job(json.loads(json.dumps(dict(state)))["plan"])), work(Job(state["unwritten"]))]

    writers = [planner("raw"), Sets(name="moderator", values={"plan": "moderated"})]
    root = chat.sequence(*writers, agent("idle", tool=saga_tool(work, output_key="unwritten")), then=then)
    await chat.seed({"unwritten": "default"})
    assert await chat.start(root) == COMMITTED
    assert effects == ["moderated", "default"]


@pytest.mark.parametrize("reader", ["stage", "then"])
@pytest.mark.parametrize(("first", "expected"), [("unset", []), ("given", ["own"]), ("initial", [])])
@with_chat
async def test_paused_order_does_not_read_a_later_invocation(chat, reader, first, expected):
    def request(state):
        return Job(state.get("coupon", "none"))

    stages = [saga_stage(work, request=request)] if reader == "stage" else []
    root = chat.sequence(pause(), *stages, then=None if stages else lambda state: [work(request(state))])

    await chat.seed({"coupon": "own"} if first == "initial" else {})
    await chat.start(root, True, state_delta={"coupon": "own"} if first == "given" else None)
    root.sub_agents[0].model.calls.append(("approve", {}))
    await chat.send("second", state_delta={"coupon": "other"})
    _, reason = await chat.answer(0)

    assert effects == expected
    assert ("another order's" in reason) == (not expected)


@with_chat
async def test_temp_key_in_a_loop_rolls_back(chat):
    writer = agent("writer", says=['{"name": "a"}'], output_key="temp:plan", before_model_callback=silent_after(1))
    loop = LoopAgent(name="loop", max_iterations=2, sub_agents=[writer, saga_stage(work, input_key="temp:plan")])
    assert (await chat.start(chat.sequence(loop)))[1].endswith("remove temp:")
    assert effects == []


@dataclass
class Marked:
    a: Annotated[str, Field(repr=False)]
    b: Annotated[str, Field(exclude=True)]
    c: Annotated[str, Field(repr=False)] | None


class Masked(BaseModel):
    b: str = Field("hush", exclude_if=lambda value: value == "hush")
    c: str = Field("shown", exclude_if=lambda value: value == "hush")
    card: str = "hush"
    pin: Annotated[int, PlainSerializer(lambda value: "####")] = 1234
    count: Annotated[int, PlainSerializer(str)] = 7

    @field_serializer("card")
    def mask(self, value):
        return "****"


@pytest.mark.filterwarnings("ignore:The 'repr' attribute")
def test_every_way_to_mark_a_secret_hides_it():
    class Optional(BaseModel):
        a: Annotated[str, Field(repr=False)] | None = "hush"

    assert to_json(Optional()) == {}
    assert to_json(Marked("hush", "hush", "hush")) == {}
    assert to_json(Masked()) == {"c": "shown", "card": "****", "pin": "####", "count": 7}
    assert to_json(Masked(), sensitive=True)["card"] == "hush"


@with_chat
async def test_error_event_does_not_put_a_secret_in_the_abort_reason(chat):
    class Failing(BaseAgent):
        async def _run_async_impl(self, ctx):
            yield Event(author=self.name, error_code="ValueError", error_message="cannot use token-a")

    await chat.start(chat.sequence(holding("a"), Failing(name="failing")))
    saga = await chat.process.client.get(chat.state["saga_id"])
    assert saga.failure.message.endswith("failing failed: cannot use ***")


@with_chat
async def test_log_of_a_failed_agent_has_no_secret_of_a_response(chat, caplog):
    secret = "token-a"

    class Failing(BaseAgent):
        async def _run_async_impl(self, ctx):
            yield Event(author=self.name)
            raise ValueError(f"cannot use {secret}")

    await chat.start(chat.sequence(holding("a"), Failing(name="failing")))

    logged = "".join(caplog.handler.format(record) for record in caplog.records if record.name == "amends.adk")
    assert "ValueError: cannot use [REDACTED]" in logged
    assert secret not in logged


@with_chat
async def test_validation_error_does_not_quote_a_secret(chat):
    class Checked(BaseModel):
        token: Annotated[str, AfterValidator(lambda token: int(token.upper()))]

    stage = saga_stage(work, request=lambda state: Checked(token=state["a"]["token"]))
    _, reason = await chat.start(chat.sequence(holding("a"), stage))
    assert "ValidationError: token" in reason
    assert "token-" not in str(chat.state).lower()


@pytest.mark.parametrize("reader", ["stage", "then", "after_commit"])
@with_chat
async def test_exception_does_not_quote_a_secret(chat, reader):
    def request(state):
        return Job("x", int(state["a"]["token"].upper()))

    stages = [saga_stage(work, request=request)]
    options = {"then": {"then": lambda state: [work(request(state))]}, "after_commit": {"after_commit": stages}}
    await chat.start(chat.sequence(holding("a"), *stages[: reader == "stage"], **options.get(reader, {})))
    assert "ValueError" in str(chat.state)
    assert "token-" not in str(chat.state).lower()


@pytest.mark.parametrize("reader", ["stage", "then"])
@with_chat
async def test_rewind_does_not_make_an_earlier_value_fresh(chat, reader):
    def pick(item: str, tool_context):
        tool_context.state["item"] = item

    def ship(state):
        return Job(state["item"])

    picker = agent("picker", ("pick", {"item": "x"}), tool=pick, output_key="item" if reader == "then" else None)
    stages = [saga_stage(work, request=ship)] if reader == "stage" else []

    await chat.start(chat.sequence(picker, *stages, then=None if stages else lambda state: [work(ship(state))]))
    await chat.send("another", state_delta={"item": "y"}, until=lambda event: True)
    second = chat.events[-1].invocation_id
    await chat.runner().rewind_async(user_id="u", session_id="s", rewind_before_invocation_id=second)
    nothing = LlmResponse(content=types.ModelContent([types.Part(text="Hm.", thought=True)]))
    picker.before_model_callback = lambda callback_context, llm_request: nothing
    status, reason = await chat.send("a third")

    assert status == "compensated"
    assert "no agent wrote" in reason
    assert len(effects) == 1


@pytest.mark.parametrize("is_tool", [False, True])
@pytest.mark.parametrize("view", [lambda state: state, dict])
@with_chat
async def test_option_from_an_earlier_turn_reaches_one_order_and_never_becomes_a_default(chat, is_tool, view):
    def choose(speed: str, tool_context):
        tool_context.state["speed"] = speed or None

    order = chat.sequence(saga_stage(work, request=lambda state: Job(view(state).get("speed") or "standard")))
    root = agent("root", ("choose", {"speed": "express"}), tool=choose, sub_agents=[] if is_tool else [order])
    root.tools += [AgentTool(order)] * is_tool
    buy = ("Pipeline", {"request": "go"}) if is_tool else ("transfer_to_agent", {"agent_name": "Pipeline"})

    async def turn(call):
        root.model.calls.append(call)
        return await chat.send("next")

    await chat.start(root)
    assert await turn(buy) == COMMITTED
    assert "its value may be another order's" in (await turn(buy))[1]
    await turn(("choose", {"speed": ""}))
    assert await turn(buy) == COMMITTED
    assert effects == ["express", "standard"]
