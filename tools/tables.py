"""Regenerates the generated blocks of the documentation.

    python -m tools.tables write        rewrite all blocks
    python -m tools.tables check        exit with 1 if a block is out of date

Each block appears on exactly one page, between `<!-- NAME: begin -->` and `<!-- NAME: end -->`. Other pages link to it.
Benchmark tables come from stored JSON results.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from pathlib import Path

from benchmarks import export, gallery, report
from benchmarks.clients import report as clients
from benchmarks.common.results import stored
from benchmarks.faults import compare, random_kills
from benchmarks.faults import report as faults
from benchmarks.faults.peers import report as peers
from benchmarks.headline import figures, table
from benchmarks.network import sizing
from benchmarks.steps import report as steps
from paramserver.cli.entry import SECTIONS
from tools import options_table, reference

ROOT = Path(__file__).resolve().parents[1]
BLOCK = re.compile(r"<!-- (\S+): begin -->\n(.*?)<!-- \1: end -->", re.DOTALL)


def command_list() -> str:
    """Return the headings of `--help`. Each command has a line with its summary, or with its subcommands."""
    paragraphs = []
    for heading, commands in SECTIONS.items():
        details: dict[str, list[str]] = {}
        for command in commands:
            name, _, subcommand = command.name.partition(" ")
            details.setdefault(name, []).append(f"`{subcommand}`" if subcommand else command.help)
        paragraphs += [f"**{heading}**", "\n".join(f"- `{name}`: {', '.join(some)}" for name, some in details.items())]
    return "\n\n".join(paragraphs)


def decisions() -> str:
    """Return a link to each decision record, labelled with its heading."""
    records = sorted((ROOT / "docs/adr").glob("[0-9]*.md"))
    headings = {record.name: record.read_text().splitlines()[0].removeprefix("# ") for record in records}
    return "\n".join(f"- [{heading}]({name})" for name, heading in headings.items())


BLOCKS: dict[str, Callable[[], str]] = {
    "headline": table.headline,
    "standings": table.standings,
    "steps": lambda: steps.table(*figures.step_results()),
    "clients": lambda: clients.rates(stored("clients")),
    "previous-release": table.previous_release,
    "failover": faults.failover,
    "compared-stalls": compare.stalls,
    "compared-costs": compare.costs,
    "random-kills": lambda: random_kills.table(stored("random_kills")),
    "peers": lambda: peers.page(stored("faults_peers"), stored("faults_ours")),
    "network-servers": sizing.table,
    "codecs": lambda: report.codecs(stored("codecs")),
    "export": lambda: export.table(stored("export")),
    "gallery": gallery.page,
    "command-list": command_list,
    "options": options_table.table,
    **reference.BLOCKS,
    "decisions": decisions,
}


def pages() -> list[Path]:
    return [ROOT / "README.md", ROOT / "examples/README.md", *sorted((ROOT / "docs").rglob("*.md"))]


def written(text: str) -> str:
    """Return the page with all its blocks regenerated. Raises `KeyError` for an unknown block."""
    return BLOCK.sub(lambda one: f"<!-- {one[1]}: begin -->\n{BLOCKS[one[1]]()}\n<!-- {one[1]}: end -->", text)


def main(arguments: list[str]) -> int:
    if arguments not in (["write"], ["check"]):
        print(__doc__)
        return 2
    stale = {path: text for path in pages() if (text := written(path.read_text())) != path.read_text()}
    for path, text in stale.items():
        print(path.relative_to(ROOT))
        if arguments == ["write"]:
            path.write_text(text)
    return 1 if stale and arguments == ["check"] else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
