"""Drives one generated app as an unreliable user and an unreliable machine would, and then audits it.

The trees run in both forms of `resume`, with pauses, answers, concurrent answers, repeats, failures, restarts and
changed choices. A third of them have an ambiguous loop: code that continues midway and code that starts from the top
would leave the same record.

* A committed saga must have finished every agent and received every approval. Unless it is unproven, it must have had
  each intended effect once.
* Any other saga must leave no effect.
* A rollback or an unproven commit needs a cause that the test has observed.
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
from amends.adk import current_saga
from amends.adk._payloads.arguments import Arguments
from amends.adk._records.history import records, text_of
from amends.adk._records.keys import REPEATED
from amends.adk._run import CURRENT
from amends.testing import Rehearsal, StuckError, run
from amends.v1.saga_pb2 import Saga
from tests.sdk.adk.apps import IDLE_TIMEOUT, WORLD, build_app, service
from tests.sdk.adk.processes import ADK_WARNINGS, CONFIRMATION, Process, answer, questions_in, stored_session
from tests.sdk.adk.trees import LOOPING, RESTARTING, UNCLEAR, Generator, calls_of, intended_effects, outline, walk

MAX_RUNS = 150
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
        self.tags = {}
        self.items = {}
        self.database = set()
        self.checkpoints = set()
        self.started = set()
        self.queues = {}
        self.hidden = set()
        self.kept = set()
        self.turns = {}
        self.doubts = set()
        """What has happened that allows an unproven commit."""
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
        self.check(job.tag == "excluded" or not step.startswith("planned"), f"{job} has lost a field of its plan")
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
        self.log += traceback.format_exception(options["exc_info"]) if "exc_info" in options else []

    def doubt(self, cause):
        """Note code that may have chosen twice. "rerun" must roll it back, and the default may commit as unproven."""
        self.excuses.add(cause)
        self.doubts |= {cause} if self.case.resume is True else set()

    def skip(self, name):
        """Skip finished work. The code calls `keep` only if the sequence requires that."""
        if self.case.resume == "rerun":
            current_saga().keep(name)
            self.kept.add(name)
        else:
            self.doubts.add("skipped work that was not kept")

    def start(self, name, hides_items):
        if name in self.started and hides_items:
            self.doubts.add("a restarted loop whose items only code knows")
        self.counts[f"restarts of {name}"] += name in self.started
        self.started.add(name)

    def enter(self, child, position=0):
        """Note that a custom agent starts a turn. Unless it is declared, a finished one may be taken for it."""
        ends = [each for each in self.events() if each.author == child.name and each.actions.end_of_agent]
        is_finished = sum(REPEATED not in (each.custom_metadata or {}) for each in ends) > position
        is_finished |= child.name in self.delegated and self.counts["kills"] > 0  # Its events are lost.
        is_declared = self.case.resume == "rerun" and child.name not in self.kept
        node = next((each for each, _ in walk(self.case.tree) if each.name == child.name), None)
        if is_finished and not is_declared and (node is None or intended_effects(node)):
            self.doubts.add("an undeclared custom agent started a finished turn with an effect again")
        if node and not is_declared and self.has_unfinished_results(node):
            self.doubts.add("an undeclared custom agent missed the earlier results of an unfinished turn")

    def has_unfinished_results(self, node):
        names = {each.name for each, _ in walk(node)}
        found = False
        for event in self.events():
            if event.author == node.name and event.actions.end_of_agent:
                found = False
            elif event.author in names or event.author.rpartition("_")[0] in names:  # a planner or a loop's last agent
                found |= bool(text_of(event) or event.get_function_responses())
        return found

    def resumes(self, context):
        return context.get_invocation_context().is_resumable

    def choice(self):
        """Return what a custom agent chooses. A fickle one chooses differently after each crash."""
        changes = self.counts["kills"] * self.is_fickle
        if changes:
            self.doubt("another choice after a crash")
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

    def iteration(self, name, item, ended, responses):
        """Return what a model works on. Outside a `LoopAgent`, it makes the same calls if its turn runs again."""
        is_looped = any(each.name == name and times > 1 for each, times in walk(self.case.tree))
        item = item or (ended if is_looped else 0)
        is_rerun = (found := CURRENT.get()) and found.restarts.reruns.active
        if is_rerun and isinstance(item, int) and item and (name, item) not in self.started:
            self.excuses.add("a model counted a repeated turn as its next iteration")
        self.started.add((name, item))
        if is_rerun and self.case.resume is True and responses and name in self.hidden and self.turns.get(name) != item:
            self.excuses.add("a loop from the top continued an unfinished turn with another hidden item")
        self.turns |= {} if responses else {name: item}
        return item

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
        """Send one message to two processes at about the same time. One of them must finish its run."""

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
        self.check(any(await asyncio.gather(*runs)), "neither of two concurrent runs finished")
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
        found = records(self.events(), "order")
        if self.case.place != "root" or not found or found[0].ended:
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
            self.excuse_unclear_loop(state.get("saga_reason") or "")
            self.excuse_equal_stages(state.get("saga_reason") or "")
            self.excuse_endless_question(state.get("saga_reason") or "")
            self.check(self.excuses, f"it rolled back for no reason: {state.get('saga_reason')}")
            return status
        is_unproven = orders[0].unproven
        self.check(state["saga_status"] == "running" or state["saga_unproven"] == is_unproven, "saga_unproven is wrong")
        self.check(self.doubts or not is_unproven, "it is unproven for no reason")
        self.counts["unproven"] += is_unproven
        self.check_effects(effects, is_unproven)
        self.check(not self.excuses & {"planted failure", "decline"}, f"it committed after {self.excuses}")
        self.check(not self.open_questions(), "it committed with an open question")
        for node, times in walk(self.case.tree):
            self.check(node.kind != "model" or self.finished[node.name] >= times, f"{node.name} did not finish")
        if is_complete and self.case.place in ("workflow", "sequential"):  # An escalation also ends an outer loop.
            self.check(self.counts["next"], "the agent after the sequence never ran")
        return status

    def check_effects(self, effects, is_unproven):
        """A plain commit has each intended effect once. An unproven one may differ only below a custom agent."""
        intended = intended_effects(self.case.tree)
        nodes = [each for each, _ in walk(self.case.tree)]
        wrong = (effects - intended) + (intended - effects)
        for node in nodes:
            if is_unproven and node.kind in UNCLEAR:
                wrong -= Counter({name: count for name, count in wrong.items() if name.startswith(node.name)})
            elif is_unproven and node.kind in RESTARTING and self.doubts & self.excuses:  # It may only add effects.
                wrong -= Counter({name: (effects - intended)[name] for name in intended_effects(node)})
        self.check(not wrong, f"extra effects: {effects - intended}; missing: {intended - effects}")

    def excuse_unclear_loop(self, reason):
        """A restarted `UNCLEAR` loop may roll back. "filled" with the default must not, as in earlier releases."""
        node = self.case.tree.children[0]
        if node.kind not in UNCLEAR or (node.kind, self.case.resume) == ("filled", True):
            return
        causes = (node.name, "did not repeat or keep", "pop from empty list")
        if self.counts[f"restarts of {node.name}"] and any(each in reason for each in causes):
            self.excuses.add("an unclear loop")

    def excuse_equal_stages(self, reason):
        """A stage makes one request for every item. If only code knows the item, no record tells two turns apart."""
        for loop in (each for each, _ in walk(self.case.tree) if self.counts[f"restarts of {each.name}"]):
            below = [each for each, _ in walk(loop)]
            has_stage = any(each.kind in ("stage", "planned") for each in below)
            is_hidden = loop.kind in LOOPING and any(each.name in self.hidden for each in below)
            if has_stage and is_hidden and re.match(f"{loop.name} started again.* repeats the (request|work)", reason):
                self.excuses.add("equal stages in a loop whose items only code knows")

    def excuse_endless_question(self, reason):
        """An undeclared loop from the top gives each answer to its first item, if it restarts after its last one."""
        if "asks again after each answer" in reason and self.case.resume is True and self.doubts:
            self.excuses.add("a loop that would ask forever")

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
            patch("amends.adk._records.steps.Arguments", SHARED_ARGUMENTS),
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
