"""Code that reads bytecode gives the same answers on every Python. `make test-matrix` runs this on each version."""

import dis
from dataclasses import dataclass, make_dataclass
from runpy import run_path

import pytest
from pydantic import BaseModel, Field, field_validator, model_validator

from amends import UnreadablePayloadError
from amends._definition.payloads import Reading, from_message, message_class, to_message
from amends._inference.code_analysis import only_checks
from amends._shared.payloads.marks import marks_of
from amends.testing._runtime.external_work import _Wait, _wait_at

pytestmark = [pytest.mark.unit, pytest.mark.version_matrix]

LIMITS = {"EUR": 500}


@dataclass
class Converted:
    amounts: list[int]
    currency: str = "EUR"

    def __post_init__(self):
        """Convert to cents.

        A second run would refuse its own result.
        """
        for amount in self.amounts:
            if not 0 < amount <= LIMITS[self.currency]:
                raise ValueError(f"{amount:>5} is too high")
        self.amounts = [amount * 100 for amount in self.amounts]


@dataclass
class Checked:
    names: list[str]
    limit: int = 3

    def __post_init__(self):
        limit = self.limit or -1
        if any(name in {"a", "b"} for name in self.names[1:]) or [name for name in self.names if len(name) > limit]:
            raise ValueError("invalid name")


class Model(BaseModel):
    code: str = Field(max_length=9)
    count: int

    @field_validator("code")
    @classmethod
    def prefixed(cls, value):
        try:
            return f"N-{int(value):04}"
        except ValueError:
            return value if value.isupper() else value.upper()

    @field_validator("count")
    @classmethod
    def positive(cls, value):
        if value is not None and value < 0:
            raise ValueError("negative count")
        return value

    @model_validator(mode="after")
    def matching(self):
        while self.count > len(self.code):
            raise ValueError("short code")
        return self


def digest(value):
    return marks_of(to_message(type(value), value)).validator_digest


def test_digests_are_the_same_on_every_python():
    values = (Converted([10]), Checked(["a"]), Model(code="7", count=1))
    assert [digest(each) for each in values] == [1877739482, 573207834, 1534957677]


def load(path, body):
    """Return a class whose `__post_init__` has this body, and is defined in a file."""
    path.write_text(f"def hook(self):\n    {body}\n")
    return make_dataclass("FromFile", [("amount", int)], namespace={"__post_init__": run_path(str(path))["hook"]})


def test_digest_ignores_layout_local_names_and_messages(tmp_path):
    first = load(tmp_path / "a.py", "a = self.amount\n    if a > 5: raise ValueError('too high')")
    second = load(
        tmp_path / "b.py", "'Check.'\n    b = (self.amount)\n    if b>5:\n        raise ValueError(f'{b} > 5')"
    )
    assert digest(first(1)) == digest(second(1))


@pytest.mark.parametrize("later_source", ["def hook(self):\n    if self.amount > 5: raise ValueError\n", "def (", ""])
def test_source_that_changed_after_import_does_not_stand_for_the_running_code(tmp_path, later_source):
    running = load(tmp_path / "a.py", "if self.amount > 9: raise ValueError")
    (tmp_path / "a.py").write_text(later_source)
    stricter = load(tmp_path / "b.py", "if self.amount > 5: raise ValueError")
    message = message_class(stricter).FromString(to_message(running, running(7)).SerializeToString())
    with pytest.raises(UnreadablePayloadError, match="invalid"):
        from_message(stricter, message, Reading.ACTION)


def test_digest_without_source_tells_common_constants_apart(tmp_path):
    first = load(tmp_path / "a.py", "if self.amount == -1: raise ValueError")
    second = load(tmp_path / "b.py", "if self.amount == False: raise ValueError")
    (tmp_path / "a.py").write_text("")
    (tmp_path / "b.py").write_text("")

    assert digest(first(1)) != digest(second(1))


def test_validator_that_extends_an_empty_string_only_checks():
    def check(value):
        problems = ""
        if value < 0:
            problems += "negative"
        if problems:
            raise ValueError(problems)
        return value

    assert only_checks(check)


def test_virtual_time_recognizes_a_queue_read_with_block_true():
    code = (lambda queue: queue.get(block=True)).__code__
    call = next(instruction for instruction in dis.get_instructions(code) if instruction.opname.startswith("CALL"))

    assert _wait_at(code, call.offset) is _Wait.QUEUE
