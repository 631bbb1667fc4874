"""Small stages, and the agents that plan for them or pause between them."""

from dataclasses import dataclass

from pydantic import BaseModel

from amends import Rejected
from amends.adk import saga_stage
from tests.sdk.adk.chat import Job, agent, jobs, record, work


class Plan(BaseModel):
    name: str
    size: int = 1


@dataclass
class Letter:
    text: str


@jobs.step
async def post(letter: Letter) -> Job:
    if letter.text == "undeliverable":
        raise Rejected("no such address")
    record(f"post {letter.text}")
    return Job("posted")


def planner(*texts, **options):
    return agent("planner", says=texts, output_key="plan", **options)


def stage(name):
    return saga_stage(work, request=lambda state: Job(name), name=f"work_{name}")


def letter(name, *calls, text="", **options):
    return [
        agent(name, *calls, says=[text or name] * 2, output_key="draft", **options),
        saga_stage(post, input_key="draft"),
    ]


def asking(job):
    return saga_stage(work, request=lambda state: Job(job), name=f"work_{job}", require_confirmation=True)


def editing(change):
    return agent("editor", after_agent_callback=lambda callback_context: change(callback_context.state))


def pause():
    return agent("asking", ("approve", {}))
