"""Measures steps, lookups, asynchronous updates and failover, and rewrites their tables and pictures.

    python -m benchmarks.headline                          all parts, in about 20 minutes; use an idle machine
    python -m benchmarks.headline --only steps --turns 9   other flags go to the benchmark of the first part
    python -m benchmarks.headline --only none              only redraw, from the stored results

It needs `make install-peers` and the Debian packages redis-server and etcd-server. The screenshot of the chaos report
also needs chromium.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from collections.abc import Sequence

from benchmarks.common.results import ROOT
from benchmarks.headline import pictures
from benchmarks.headline.parts import PARTS, Part, PartFailed
from benchmarks.peers.environment import Unavailable


def _parts(text: str) -> list[Part]:
    names = [] if text == "none" else text.split(",")
    if unknown := [name for name in names if name not in PARTS]:
        raise argparse.ArgumentTypeError(f"unknown part {unknown[0]!r}; choose from {', '.join(PARTS)}")
    return [PARTS[name] for name in names]


def _measure(parts: Sequence[Part], flags: Sequence[str]) -> list[str]:
    """Measure every part, even after one has failed. Return the failures."""
    failures = []
    for number, part in enumerate(parts):
        print(f"== {number + 1}/{len(parts)}: {part.name}", flush=True)
        began_s = time.monotonic()
        try:
            part.measure(() if number else flags)
        except PartFailed as error:
            failures.append(f"{part.name} failed: {error}")
        print(f"== {part.name} took {time.monotonic() - began_s:.0f} s", flush=True)
    return failures


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--only", type=_parts, metavar="PART,...", help=f"{', '.join(PARTS)}, or none")
    options, flags = parser.parse_known_args(arguments)
    if flags and not options.only:
        parser.error(f"{flags[0]} needs --only, which names the part that it is for")
    parts = list(PARTS.values()) if options.only is None else options.only
    try:
        for part in parts:
            part.require_peers()
    except Unavailable as error:
        sys.exit(f"Nothing was measured, because a peer is missing: {error}")
    failures = _measure(parts, flags)
    subprocess.run([sys.executable, "-m", "tools.tables", "write"], cwd=ROOT, check=True)
    try:
        pictures.draw()
    except Unavailable as error:
        print(f"The screenshot of the chaos report was not redrawn: {error}", file=sys.stderr)
    if failures:
        sys.exit("\n".join(failures))


if __name__ == "__main__":
    main()
