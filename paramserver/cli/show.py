"""How training is shown: a live panel on a terminal that can, lines everywhere else.

Owns the choice between the two, and the box with the verdict. Invariants: rich is used only if it is installed and the
stream is a terminal; text from outside is never read as markup; nothing is shown by colour alone. Must not know:
clusters and workers, only what they report.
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
"""In a plain line, which is to fit into 80 columns."""


@dataclass(frozen=True, slots=True)
class Facts:
    """One moment of training."""

    title: str
    step: int
    steps: int
    """0: it is not known how many there will be."""
    loss: float | None = None
    accuracy: float | None = None
    steps_per_s: float = 0.0
    servers: Sequence[str] = ()
    """For each server, what it is doing."""
    notes: Sequence[str] = ()
    """What is down, and what training waits for."""
    unit: str = "step"
    workers: Sequence[str] = ()
    """For each worker, what it is doing, where they come and go."""


class Screen(Protocol):
    """Call `update` as often as you like, and `event` for lines that are to stay on the screen."""

    def update(self, facts: Facts) -> None: ...

    def event(self, text: str, *, strong: bool = False) -> None: ...

    def __enter__(self) -> Screen: ...

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...


def screen(stream: TextIO, *, plain: bool = False, dated: bool = False) -> Screen:
    """`dated`: plain lines begin with the time, as those of a log."""
    return LiveScreen(stream) if can_be_live(stream, plain=plain) else PlainScreen(stream, dated=dated)


def can_be_live(stream: TextIO, *, plain: bool = False) -> bool:
    if plain or not stream.isatty() or os.environ.get("TERM", "") in ("", "dumb"):
        return False
    return importlib.util.find_spec("rich") is not None


class PlainScreen:
    """A line for each event, and one every two seconds while training goes on. If the reader is gone, training goes on
    without the lines."""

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
    """In ASCII: it reads without colour, on any background and in any encoding."""
    done = min(1.0, facts.step / facts.steps) if facts.steps else 0.0
    full = int(done * width)
    return f"[{'#' * full}{'-' * (width - full)}]"


class LiveScreen:
    """rich's live panel at the bottom, events scroll above it."""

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
    """The last thing on the screen: names and figures."""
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
