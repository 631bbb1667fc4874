"""What is shown of sagas that are followed: drawn anew on a terminal, a line for each change in a pipe.

A saga as people look at it: its tree, and below it its times as bars, as wide as there is room for.

Says in lines what has changed about a saga between two looks at it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from types import TracebackType
from typing import Self

import typer
from google.protobuf.timestamp_pb2 import Timestamp
from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.live import Live
from rich.text import Text

from amends._formats import LONGEST_NAME, cut, enum_word, instant
from amends._timeline import timeline
from amends.cli.render.bars import DRAWN, PLAIN, Drawing, draw
from amends.cli.render.rows import saga_line, saga_rows
from amends.cli.render.show import BACKWARD, BAD, BUSY, GOOD, QUIET, age, saga_state, saga_tree, state_text
from amends.v1.saga_pb2 import DeadLetter, Direction, Intent, Saga

HINT = Text("Ctrl-C ends this", QUIET)
LOST = "the coordinator doesn't answer; reconnecting ..."
LINES_AROUND = 3
"""What a drawn list has above and below its sagas."""
LINES_AROUND_A_SAGA = 1
"""The hint."""


class Screen:
    """A terminal's last lines, drawn anew each time; at the end the last drawing stays.

    Arguments:
        output: the terminal.
        grows: whether what is drawn changes while nothing happens, so that it is drawn anew each second.
    """

    def __init__(self, output: Console, *, grows: bool = False) -> None:
        self._output = output
        self._live = Live(console=output, auto_refresh=grows, refresh_per_second=1, transient=True)
        self._body: RenderableType | None = None
        self._last: RenderableType | None = None

    def __enter__(self) -> Self:
        self._live.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._live.stop()
        if self._last is not None:
            self._output.print(self._last)

    def lost(self) -> None:
        """Say that the coordinator doesn't answer any more; whatever is drawn next says that it does again."""
        self._draw(Text(LOST, BACKWARD))

    def draw(self, body: RenderableType, *, last: RenderableType | None = None) -> None:
        """Draw this in place of what was drawn before; `last` is what stays at the end if nothing else is drawn."""
        self._body, self._last = body, body if last is None else last
        self._draw(HINT)

    def _draw(self, hint: Text) -> None:
        self._live.update(Group(self._body or Text(), hint), refresh=True)


class SagaScreen(Screen):
    """One saga with all its rows, on a terminal; what goes on in it grows."""

    def __init__(self, output: Console) -> None:
        super().__init__(output, grows=True)

    def show(self, shown: Saga) -> None:
        """Show how it is now."""
        self.draw(SagaPicture(shown, lines_around=LINES_AROUND_A_SAGA), last=SagaPicture(shown))


class ListScreen(Screen):
    """Many sagas, on a terminal."""

    def __init__(self, output: Console, *, shows_progress_time: bool) -> None:
        super().__init__(output)
        self._shows_progress_time = shows_progress_time

    def show(self, shown: list[Saga]) -> None:
        """Show how they are now."""
        room = self._output.width
        lines = list(saga_rows(shown, self._output, shows_progress_time=self._shows_progress_time, width=room))
        for line in lines:
            line.no_wrap, line.overflow = True, "ellipsis"  # a wrapped line would take the place of a saga
        self.draw(Group(*lines) if shown else Text("no sagas", QUIET))


class Lines:
    """Lines in a pipe or a file."""

    def __init__(self, output: Console) -> None:
        self.output = output
        self.is_lost = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        return

    def lost(self) -> None:
        """Say that the coordinator doesn't answer any more, once for each outage, and not among the lines."""
        if not self.is_lost:
            typer.echo(LOST, err=True)
        self.is_lost = True


class NewsLines(Lines):
    """What is new about one saga, line by line."""

    def __init__(self, output: Console) -> None:
        super().__init__(output)
        self._before: Saga | None = None

    def show(self, shown: Saga) -> None:
        """Show how it is now."""
        self.is_lost = False
        for line in news(self._before, shown):
            self.output.print(line, soft_wrap=True)
        self._before = shown


class ListLines(Lines):
    """A line for each saga that is new in the list or has changed, oldest first."""

    def __init__(self, output: Console) -> None:
        super().__init__(output)
        self._known: dict[str, int] = {}

    def show(self, shown: list[Saga]) -> None:
        """Show how they are now."""
        self.is_lost = False
        for saga in reversed(shown):
            if self._known.get(saga.saga_id) != saga.write_count:
                self.output.print(saga_line(saga, self.output), soft_wrap=True)
        self._known = {saga.saga_id: saga.write_count for saga in shown}


WIDEST, WIDTH_IN_A_PIPE = 200, 100


class SagaPicture:
    """The whole saga; what goes on in it reaches to the moment at which it is printed.

    Arguments:
        saga: with its rows.
        lines_around: how many lines of the terminal are taken already. Where the rest is not enough the tree is left
            out, but for its head, and then the oldest bars. None: as many lines as it takes.
    """

    def __init__(self, saga: Saga, *, lines_around: int | None = None) -> None:
        self._saga, self._lines_around = saga, lines_around

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        tree = saga_tree(self._saga)
        bars = _bars(self._saga, console)
        if bars is None:
            yield tree
            return
        room = None if self._lines_around is None else console.height - self._lines_around
        lines = bars.lines()
        if room is None or len(console.render_lines(tree, options, pad=False)) + 1 + len(lines) <= room:
            yield tree
            yield Text()
        else:
            yield tree.label
            lines = bars.lines(room - 1)
        for line in lines:
            line.no_wrap, line.overflow = True, "ellipsis" if console.is_terminal else "ignore"
            yield line


def _bars(saga: Saga, output: Console) -> Drawing | None:
    """None where nothing is known but how it stands: retention has emptied the saga, or it has no rows yet."""
    if not saga.intents:
        return None
    width = min(output.width, WIDEST) if output.is_terminal else WIDTH_IN_A_PIPE
    glyphs = PLAIN if output.options.ascii_only else DRAWN
    return draw(timeline(saga, time.time_ns() // 1_000), width, glyphs)


def news(before: Saga | None, saga: Saga) -> Iterator[Text]:
    """A line for each call, dead letter and state that is new since `before` (None: everything is)."""
    if before is None:
        yield _line(saga.create_time, Text.assemble((cut(saga.saga_id), "bold"), f"  {cut(saga.definition_name)}"))
    known = Saga() if before is None else before
    intents = {(intent.step, intent.direction): intent for intent in known.intents}
    for intent in saga.intents:
        earlier = intents.get((intent.step, intent.direction), Intent())
        if (earlier.state, earlier.attempt_count) != (intent.state, intent.attempt_count):
            yield _call(intent)
    letters = {letter.dead_letter_id: letter.HasField("close_time") for letter in known.dead_letters}
    for letter in saga.dead_letters:
        if letters.get(letter.dead_letter_id) != letter.HasField("close_time"):
            yield _dead_letter(letter)
    if known.state != saga.state:
        yield _state(saga)


def _line(time: Timestamp, text: Text) -> Text:
    return Text.assemble((instant(time), QUIET), "  ", text)


def _call(intent: Intent) -> Text:
    direction = enum_word(Direction.DESCRIPTOR, intent.direction).lower()
    line = Text.assemble((cut(intent.step, LONGEST_NAME), "bold"), f"  {direction}  ")
    line.append_text(state_text(enum_word(Intent.State.DESCRIPTOR, intent.state)))
    line.append(f"  #{intent.attempt_count}")
    if intent.state != Intent.STATE_SUCCEEDED and intent.last_error:
        line.append(f"  {cut(intent.last_error)}")
    if intent.HasField("next_attempt_time"):
        line.append(f"  next attempt at {instant(intent.next_attempt_time)}", BUSY)
    return _line(intent.update_time, line)


def _dead_letter(letter: DeadLetter) -> Text:
    closed = letter.HasField("close_time")
    line = Text.assemble("dead letter ", ("closed", GOOD) if closed else ("open", BAD))
    line.append(f"  {enum_word(DeadLetter.Reason.DESCRIPTOR, letter.reason)}  {cut(letter.dead_letter_id, 256)}")
    return _line(letter.close_time if closed else letter.open_time, line)


def _state(saga: Saga) -> Text:
    line = state_text(saga_state(saga))
    if saga.HasField("end_time"):
        line.append(f"  {age(saga)}")
    elif saga.HasField("failure"):
        line.append(f"  {cut(saga.failure.step, LONGEST_NAME)} {cut(saga.failure.reason, LONGEST_NAME)}".rstrip())
    return _line(saga.update_time, line)
