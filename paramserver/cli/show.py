"""Displays training progress and the final result, as a live panel on a terminal or as plain lines elsewhere.

The live panel appears only if the `rich` package is installed and the stream is a terminal. Text from servers or
users is never interpreted as markup. No information is conveyed by colour alone.
"""

from __future__ import annotations

import importlib.util
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Protocol, TextIO

from paramserver.cli.text import escape
from paramserver.logs import now

PLAIN_EVERY_S = 2.0
LIVE_PER_S = 8
BAR_WIDTH = 30
LINE_BAR_WIDTH = 8
"""The width of the progress bar in a plain line, which should fit in 80 columns."""


@dataclass(frozen=True, slots=True)
class Facts:
    """The state of training at one moment."""

    title: str
    step: int
    steps: int
    """The total number of steps, or 0 if it is unknown."""
    loss: float | None = None
    accuracy: float | None = None
    steps_per_s: float = 0.0
    servers: Sequence[str] = ()
    """One short status text per server."""
    notes: Sequence[str] = ()
    """Warnings to display, such as a server that is down or the reason why training is waiting."""
    unit: str = "step"
    workers: Sequence[str] = ()
    """One short status text per worker, used for elastic training."""


class Screen(Protocol):
    """A progress display. `update` may be called at any rate, and `event` prints a line that stays on the screen."""

    def update(self, facts: Facts) -> None: ...

    def event(self, text: str, *, strong: bool = False) -> None: ...

    def __enter__(self) -> Screen: ...

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...


def screen(stream: TextIO, *, plain: bool = False, dated: bool = False) -> Screen:
    """Return the best display for `stream`. If `dated` is True, plain lines start with a timestamp."""
    return LiveScreen(stream) if can_be_live(stream, plain=plain) else PlainScreen(stream, dated=dated)


def can_be_live(stream: TextIO, *, plain: bool = False) -> bool:
    if plain or not stream.isatty() or os.environ.get("TERM", "") in ("", "dumb"):
        return False
    return importlib.util.find_spec("rich") is not None


class PlainScreen:
    """Prints a line for each event, and a progress line at most every two seconds.

    If the reader closes the pipe, training continues without output (see `paramserver.cli.output`).
    """

    def __init__(self, stream: TextIO, every_s: float = PLAIN_EVERY_S, *, dated: bool = False) -> None:
        self._stream = stream
        self._dated = dated
        self._every_s = every_s
        self._shown_s = 0.0
        self._last = ""

    def update(self, facts: Facts) -> None:
        time_s = time.monotonic()
        if time_s - self._shown_s < self._every_s:
            return
        line = one_line(facts)
        if line != self._last:
            self._shown_s, self._last = time_s, line
            self._print(line)

    def event(self, text: str, *, strong: bool = False) -> None:
        self._print(("* " if strong else "  ") + escape(text, 500))

    def _print(self, line: str) -> None:
        print(f"{now()} {line}" if self._dated else line, file=self._stream, flush=True)

    def __enter__(self) -> PlainScreen:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        pass


def one_line(facts: Facts) -> str:
    done = f"{bar(facts, LINE_BAR_WIDTH)} {facts.unit} {facts.step}/{facts.steps}"
    parts = [f"{escape(facts.title)}: {done if facts.steps else f'{facts.unit} {facts.step}'}"]
    if facts.loss is not None:
        parts.append(f"loss {facts.loss:.4f}")
    if facts.accuracy is not None:
        parts.append(f"accuracy {facts.accuracy:.2%}")
    if facts.steps_per_s:
        parts.append(f"{facts.steps_per_s:.1f} {facts.unit}s/s")
    parts += [escape(note) for note in facts.notes]
    return "  ".join(parts)


def bar(facts: Facts, width: int) -> str:
    """Return a progress bar in ASCII, which is readable without colour, on any background and in any encoding."""
    done = min(1.0, facts.step / facts.steps) if facts.steps else 0.0
    full = int(done * width)
    return f"[{'#' * full}{'-' * (width - full)}]"


class LiveScreen:
    """Shows a live `rich` panel at the bottom of the terminal. Events scroll above the panel."""

    def __init__(self, stream: TextIO) -> None:
        from rich.console import Console
        from rich.live import Live

        self._console = Console(file=stream, highlight=False, markup=False, emoji=False)
        self._live = Live(console=self._console, refresh_per_second=LIVE_PER_S, transient=True)

    def update(self, facts: Facts) -> None:
        self._live.update(_panel(facts))

    def event(self, text: str, *, strong: bool = False) -> None:
        from rich.text import Text

        self._live.console.print(Text(escape(text, 500), style="bold" if strong else ""))

    def __enter__(self) -> LiveScreen:
        self._live.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._live.stop()


def _panel(facts: Facts) -> Any:
    from rich.panel import Panel
    from rich.table import Table
    from rich.text import Text

    grid = Table.grid(padding=(0, 2))
    rate = f"   {facts.steps_per_s:.1f} {facts.unit}s/s" if facts.steps_per_s else ""
    done = f"{bar(facts, BAR_WIDTH)} {facts.step}/{facts.steps}" if facts.steps else str(facts.step)
    grid.add_row(facts.unit, Text(f"{done}{rate}"))
    if facts.loss is not None:
        accuracy = "" if facts.accuracy is None else f"   accuracy {facts.accuracy:.2%} on held-out images"
        grid.add_row("loss", Text(f"{facts.loss:.4f}{accuracy}"))
    if facts.servers:
        grid.add_row("servers", Text("   ".join(map(escape, facts.servers))))
    if facts.workers:
        grid.add_row("workers", Text("   ".join(map(escape, facts.workers))))
    for note in facts.notes:
        grid.add_row("note", Text(escape(note), style="bold"))
    return Panel(grid, title=Text(escape(facts.title)), title_align="left", expand=False)


def box(title: str, rows: Sequence[tuple[str, str]], stream: TextIO, *, plain: bool, good: bool) -> None:
    """Print the final result as a title and rows of (name, value), with a frame if the terminal supports it."""
    if can_be_live(stream, plain=plain):
        from rich.console import Console
        from rich.panel import Panel
        from rich.text import Text

        lines = [Text.assemble((f"{name}: ", "dim"), escape(value, 500)) for name, value in rows]
        colour = "green" if good else "red"
        Console(file=stream, highlight=False, markup=False, emoji=False).print(
            Panel(
                Text("\n").join(lines), title=Text(escape(title)), title_align="left", border_style=colour, expand=False
            )
        )
        return
    print(escape(title), file=stream)
    for name, value in rows:
        print(f"  {name}: {escape(value, 500)}", file=stream)
    stream.flush()
