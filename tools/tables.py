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

from benchmarks import export, gallery, real_size, report, server_cpu, small_requests
from benchmarks.clients import report as clients
from benchmarks.commit import report as commit
from benchmarks.common.results import stored
from benchmarks.deployed import long_job
from benchmarks.deployed import report as deployed
from benchmarks.faults import report as faults
from benchmarks.faults.peers import report as peers
from benchmarks.headline.table import headline
from benchmarks.network import report as network
from benchmarks.push_pull import report as push_pull
from benchmarks.run import report as run
from benchmarks.tables import dlrm, size
from benchmarks.unattended import report as unattended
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
    "headline": headline,
    "failover": faults.failover,
    "peers": lambda: peers.page(stored("faults_peers"), stored("faults_ours")),
    "real-size": lambda: real_size.table(stored("real_size")),
    "server-cpu": lambda: server_cpu.table(stored("server_cpu"), step_times=False),
    "server-cpu-large": lambda: server_cpu.table(stored("server_cpu_large")),
    "plan-cpu": lambda: server_cpu.predictions(stored("server_cpu")),
    "clients": clients.rates,
    "clients-latency": clients.latencies,
    "clients-other": lambda: clients.table(stored("clients_other")),
    "clients-links": lambda: clients.table(stored("clients_links")),
    "clients-servers": clients.more_servers,
    "clients-overload": lambda: clients.table(stored("clients_overload")),
    "plan-clients": clients.predictions,
    "table-size": lambda: size.table(stored("table_size")),
    "small-requests": lambda: small_requests.table(stored("small_requests")),
    "commit": lambda: commit.table(stored("commit")),
    "deployed": lambda: deployed.table(stored("deployed")),
    "long-job": lambda: long_job.table(stored("long_job")),
    "unattended": lambda: unattended.table(stored("unattended")),
    "zone-loss": lambda: unattended.table(stored("zone_loss")),
    "dlrm-prefetch": lambda: dlrm.steps_table(stored("dlrm-prefetch")),
    "push-pull": lambda: push_pull.table(stored("push_pull-figures")),
    **{f"network-{name}": lambda make=make: make(stored("network")) for name, make in network.BLOCKS.items()},
    "run-large": lambda: run.large(stored("run")),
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
