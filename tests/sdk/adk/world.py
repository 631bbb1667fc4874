"""Drives one generated app as an unreliable user and an unreliable machine would, and then audits it.

The trees run with pauses, answers, concurrent answers, repeats, failures, restarts and changed choices. A sixth of them
have an ambiguous loop: code that continues midway and code that starts from the top would leave the same record.

* A committed saga must have finished every agent, received every approval, and had each intended effect once.
* Any other saga must leave no effect.
* A rollback needs a cause that the test has observed.
"""

import asyncio
import logging
import random
import re
import traceback
import warnings
from collections import Counter
from contextlib import suppress
from datetime import timedelta
from functools import cache
from unittest.mock import patch

from google.adk.agents.run_config import RunConfig, StreamingMode
from google.adk.errors import StaleSessionError
from google.genai import types

from amends import DriverReplacedError
from amends.adk._events import saga_records
from amends.adk._payloads.arguments import Arguments
from amends.testing import Rehearsal, StuckError, run
from amends.v1.saga_pb2 import Saga
from tests.sdk.adk.apps import IDLE_TIMEOUT, WORLD, build_app, service
from tests.sdk.adk.processes import ADK_WARNINGS, CONFIRMATION, Process, answer, questions_in, stored_session
from tests.sdk.adk.trees import CUSTOM, Generator, calls_of, intended_effects, outline, walk

MAX_RUNS = 150
RESTART_REASONS = "started again after|not among the sequence's agents|not in the agent tree|never requested or awaited"
INTERRUPTION_REASONS = (
    "an earlier call .* no response|ended before its call|has lost the result|"
    "again after its answer|after an escalation"
)
STATUSES = {Saga.STATE_COMMITTED: "committed", Saga.STATE_COMPENSATED: "compensated"}
SHARED_ARGUMENTS = cache(Arguments)
"""Each run builds its app again. These objects never change, and their schemas are slow to build."""


class World:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.case = Generator(self.random).case(seed)
        self.store = {}
        self.process = None
        self.log = []
        self.problems = []
        self.effects = {}
        self.mails = {}
        self.items = {}
        self.database = set()
        self.queues = {}
        self.finished = Counter()
        self.counts = Counter()
        self.kills_left = self.random.choice([0, 1, 2, 4])
        self.kill_chance = self.random.choice([0.01, 0.03, 0.1])
        self.is_fickle = self.random.random() < 0.3
        self.declines = self.random.random() < 0.1
        self.excuses = {"planted failure"} if self.case.must_fail else set()
        """What has happened that allows a rollback."""
        self.delegated = {
            each.name for node, _ in walk(self.case.tree) for call in calls_of(node) if call.kind == "agent_tool"
            for each, _ in walk(call.agent)
        }  # fmt: skip

    # The app calls these.

    async def may_die(self, chance=0):
        await asyncio.sleep(self.random.choice([0, 0, 0.01, 1]))
        self.roll_for_kill(chance)

    def roll_for_kill(self, chance=0):
        if self.kills_left and not self.process.task.done() and self.random.random() < max(chance, self.kill_chance):
            self.kills_left -= 1
            self.counts["kills"] += 1
            self.log.append("kill")
            self.process.kill()
            for event in {each.branch: each for each in self.events()}.values():
                self.stop_at(event)

    async def take_effect(self, saga_id, step, job):
        if step.startswith(("approved", "asking")) and not any(
            job.name in each and job.tag in each for each in self.approved()
        ):
            self.problems.append(f"{job} ran without approval")
        self.check(job.tag == "sensitive" or not step.startswith("planned"), f"{job} has lost a field of its plan")
        self.effects[saga_id, step] = job.name
        await self.may_die()

    async def think(self, name, context):
        if name == "next":
            self.next_node()
        await self.may_die()
        await asyncio.sleep(0)

    def next_node(self):
        self.counts["next"] += 1
        if stored_session(self.store).state.get("saga_status") == "running" and not self.process.dead:
            self.problems.append("the agent after the sequence ran while the saga was open")

    def warn(self, message, *arguments, **options):
        self.log.append(message % arguments)
        self.log += traceback.format_exception(*options["exc_info"]) if "exc_info" in options else []

    def resumes(self, context):
        return context.get_invocation_context().is_resumable

    def choice(self):
        """Return what a custom agent chooses. A fickle one chooses differently after each crash."""
        changes = self.counts["kills"] * self.is_fickle
        if changes:
            self.excuses.add("another choice after a crash")
        return f"k{changes}"

    def tag(self, name, context):
        """Return what tells this turn from those in other iterations of a loop."""
        if name in self.delegated:
            is_changed = self.is_fickle and self.counts["kills"]
            self.excuses |= {"another choice after a crash"} if is_changed else set()
            return context.user_content.parts[0].text + f"k{self.counts['kills']}" * bool(is_changed)
        if "@" in (context.branch or ""):
            calls = (call for event in self.events() for call in event.get_function_calls())
            return next(call.args["request"] for call in calls if context.branch.endswith(f"@{call.id}"))
        return "t"

    def iteration(self, name, ended):
        """Return what a model works on. Outside a `LoopAgent`, it makes the same calls if its turn runs again."""
        is_looped = any(each.name == name and times > 1 for each, times in walk(self.case.tree))
        return ended if is_looped else 0

    def is_waiting(self, name):
        asked = {each.id for each in questions_in(each for each in self.events() if each.author == name)}
        return any(each.id in asked for each in self.open_questions())

    # The user.

    def events(self):
        return stored_session(self.store).events if "app" in self.store else []

    def answers(self):
        responses = (
            each for event in self.events() if event.author == "user" for each in event.get_function_responses()
        )
        return {each.id: each for each in responses}

    def open_questions(self):
        answers = self.answers()
        return [each for each in questions_in(self.events()) if each.id not in answers]

    def approved(self):
        answers = self.answers()
        asked = (each for each in questions_in(self.events()) if each.name == CONFIRMATION and each.id in answers)
        return [
            list(each.args["originalFunctionCall"]["args"].values())
            for each in asked
            if answers[each.id].response["confirmed"]
        ]

    async def next_message(self):
        """Answer some questions, repeat an answer or say nothing. Sometimes wait until the saga has expired."""
        questions = self.open_questions()
        answers = list(self.answers().values())
        choose = self.random
        if questions and choose.random() < 0.02:
            self.excuses.add("expiry")
            await asyncio.sleep(IDLE_TIMEOUT.total_seconds() * 2)
        if answers and choose.random() < 0.1:
            self.counts["repeated_answers"] += 1
            return [types.Part(function_response=answers[-1])]
        if not questions or choose.random() < 0.15:
            return []
        chosen = choose.sample(questions, choose.randint(1, len(questions)))
        confirmed = not (self.declines and choose.random() < 0.3)
        if not confirmed and any(each.name == CONFIRMATION for each in chosen):
            self.excuses.add("decline")
        self.counts["answers"] += len(chosen)
        return [answer(each, confirmed) for each in chosen]

    def log_event(self, event):
        calls = [f"{each.name}{each.args if len(str(each.args)) < 60 else ''}" for each in event.get_function_calls()]
        details = [calls, [each.response for each in event.get_function_responses()], event.error_message]
        details += [{name: value for name, value in event.actions if value}, event.long_running_tool_ids]
        self.log.append(f"  {event.author} {' '.join(str(each) for each in details if each)}"[:260])

    def on_event(self, event):
        self.log_event(event)
        self.roll_for_kill()
        if event.long_running_tool_ids and event.get_function_calls() and self.random.random() < 0.1:
            self.log.append("stop reading")
            self.counts["stops"] += 1
            self.stopped = True
        if self.stopped or self.process.dead:
            self.stop_at(event)
        return self.stopped

    def stop_at(self, event):
        is_login = any(each.name == "adk_request_credential" for each in event.get_function_calls())
        is_login |= bool(event.actions.requested_auth_configs and event.actions.requested_tool_confirmations)
        if is_login and "@" in (event.branch or ""):
            self.excuses.add("ADK lost the results or questions of a sub-agent's other calls")

    async def send(self, process, parts, on_event):
        runner = process.runner(build_app(self, process.client), self.case.resumable)
        self.log.append(f"run {[each.text or each.function_response.id for each in parts]}")
        self.counts["runs"] += 1
        config = RunConfig(streaming_mode=StreamingMode.SSE if self.case.streaming else StreamingMode.NONE)
        events = runner.run_async(
            user_id="u",
            session_id="s",
            new_message=types.UserContent(parts) if parts else None,
            invocation_id=self.events()[0].invocation_id if self.events() else None,
            run_config=config,
        )
        await process.consume(events, on_event)

    async def send_twice(self, rehearsal, parts):
        """Send one message to two processes at about the same time. If both stop, a later one resumes."""

        async def send(delay_s, lag_s):
            await asyncio.sleep(delay_s)
            process = Process(rehearsal, self.store, lag_s)
            with suppress(StaleSessionError, DriverReplacedError):
                await self.send(process, parts, self.log_event)
                return True

        self.counts["races"] += 1
        kills_left = self.kills_left
        self.kills_left = 0
        choose = self.random.choice
        runs = [send(delay_s, choose([0, 0.01, 1])) for delay_s in (0, choose([0.005, 0.025, 0.5, 1.5, 3.5]))]
        self.stopped = not any(await asyncio.gather(*runs))
        self.kills_left = kills_left

    async def drive(self, rehearsal):
        parts = [types.Part(text="go")]
        is_complete = False
        for _ in range(MAX_RUNS):
            self.stopped = False
            if parts and parts[0].function_response and self.random.random() < 0.15:
                self.process.sessions.dead = False
                await self.send_twice(rehearsal, parts)
            else:
                self.process = Process(rehearsal, self.store)
                await self.send(self.process, parts, self.on_event)
            is_complete = not self.process.dead and not self.stopped
            status = stored_session(self.store).state.get("saga_status", "running")
            if (is_complete and status != "running") or not self.case.resumable:
                self.excuses |= set() if is_complete else {"no resume"}
                return is_complete or await self.retry(rehearsal)
            parts = await self.next_message()
        self.problems.append("the saga never ended")
        return False

    async def retry(self, rehearsal):
        """Repeat an interrupted invocation that ADK cannot resume, once its saga has an outcome."""
        found = saga_records(self.events())
        if self.case.place != "root" or not found or found[0].end:
            return False
        await rehearsal.settled(found[0].saga_id)
        self.process = Process(rehearsal, self.store)
        self.kills_left = 0
        self.counts["retries"] += 1
        await self.send(self.process, [types.Part(text="go")], self.log_event)
        return True

    # The audit.

    async def audit(self, rehearsal, is_complete):
        listed = [each async for each in rehearsal.client.list()]
        sagas = [await rehearsal.settled(each.saga_id) for each in listed]
        orders = [each for each in sagas if "adk.follows" not in each.labels]
        state = stored_session(self.store).state
        if len(orders) != 1:
            self.check(not orders and not is_complete, f"one invocation opened {len(orders)} sagas")
            return "unstarted"
        status = STATUSES[orders[0].state]
        effects = Counter(self.effects.values())
        self.check(state.get("saga_status", "running") in (status, "running"), f"the state is {state}, not {status}")
        mails = ["confirmation" if status == "committed" else "apology"]
        may_be_unsent = not is_complete or "was interrupted" in (state.get("saga_after_error") or "")
        self.check(list(self.mails.values()) in ([mails, []] if may_be_unsent else [mails]), f"mails: {self.mails}")
        if status == "compensated":
            self.check(not effects, f"effects remain after the rollback: {effects}")
            self.excuse_refusal(state.get("saga_reason") or "")
            self.check(self.excuses, f"it rolled back for no reason: {state.get('saga_reason')}")
            return status
        self.check(not orders[0].unproven, "the commit rests on an assumption")
        self.check_effects(effects)
        self.check(not self.excuses & {"planted failure", "decline"}, f"it committed after {self.excuses}")
        self.check(not self.open_questions(), "it committed with an open question")
        for node, times in walk(self.case.tree):
            self.check(node.kind != "model" or self.finished[node.name] >= times, f"{node.name} did not finish")
        if is_complete and self.case.place in ("workflow", "sequential"):  # An escalation also ends an outer loop.
            self.check(self.counts["next"], "the agent after the sequence never ran")
        return status

    def check_effects(self, effects):
        intended = intended_effects(self.case.tree)
        self.check(effects == intended, f"extra effects: {effects - intended}; missing: {intended - effects}")

    def excuse_refusal(self, reason):
        """Allow a rollback that the reference documents, if the tree and the run have its cause."""
        nodes = [each for each, _ in walk(self.case.tree)]
        kinds = {each.kind for node in nodes for each in (node, *calls_of(node))}
        is_custom = not kinds.isdisjoint(CUSTOM)
        is_interrupted = self.counts["kills"] or self.counts["stops"] or self.counts["races"]
        causes = {
            RESTART_REASONS: is_custom and self.counts["runs"] > 1,
            "started while a question": is_custom,
            "only a callback's values": "filled" in kinds,
            "a node that a tool runs has paused|paused inside an AgentTool or a node": "single_turn" in kinds,
            "a call that it forgets": "single_turn" in kinds and is_interrupted,
            INTERRUPTION_REASONS: is_interrupted,
        }
        self.excuses |= {pattern for pattern, has_cause in causes.items() if has_cause and re.search(pattern, reason)}

    def check(self, holds, problem):
        if not holds:
            self.problems.append(problem)

    def report(self):
        case = {name: value for name, value in vars(self.case).items() if name != "tree"}
        return "\n".join([str(case), outline(self.case.tree), *self.log, *self.problems])


def run_seed(seed):
    """Run one seed. The result's `problems` is empty if every check held."""
    world = World(seed)

    async def scenario():
        async with Rehearsal({"jobs": [service]}) as rehearsal:
            try:
                is_complete = await world.drive(rehearsal)
            except Exception as error:  # noqa: BLE001 - reported with the seed
                world.problems.append(f"the run raised {error!r}")
            else:
                world.counts[await world.audit(rehearsal, is_complete)] += 1

    WORLD[:] = [world]
    logging.disable(logging.CRITICAL)  # ADK logs every planted failure.
    try:
        with (
            warnings.catch_warnings(),
            patch.object(logging.getLogger("amends.adk"), "warning", world.warn),
            patch("amends.adk._steps.Arguments", SHARED_ARGUMENTS),
        ):
            warnings.filterwarnings("ignore", ADK_WARNINGS)
            run(scenario, seed=seed, longest=timedelta(hours=3))
    except StuckError as error:
        world.problems.append(str(error))
    finally:
        logging.disable(logging.NOTSET)
    return world


def replay_command(seed):
    return f'make agent-trees ARGS="--seed {seed}"'
