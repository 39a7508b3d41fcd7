"""Measures the cost of encryption by comparing paramserver with and without TLS.

TLS covers every connection: gRPC, data connections (lanes), and connections between servers.
"""

from __future__ import annotations

import argparse

from benchmarks.push_pull import rows
from benchmarks.push_pull.case import Case
from benchmarks.push_pull.comparing import Found, side_by_side
from benchmarks.push_pull.ours import OurOptions, Ours
from benchmarks.push_pull.turns import Effort

WORKERS = 2
MODEL_MB = 64


def run(options: argparse.Namespace, effort: Effort) -> Found:
    found = Found()
    for model_mb in options.model_mb or [1 if options.quick else MODEL_MB]:
        for workers in options.workers or [WORKERS]:
            _compare(Case(model_mb=model_mb, workers=workers), options, effort, found)
    return found


def _compare(case: Case, options: argparse.Namespace, effort: Effort, found: Found) -> None:
    secured, plain = (
        OurOptions(replicas=options.replicas, transport=options.transport, tls=tls) for tls in (True, False)
    )
    ours, others = side_by_side(
        lambda: Ours(case, secured), {"plain text": lambda: Ours(case, plain)}, effort, found, case.name
    )
    if ours is None:
        return
    found.add_row(rows.row(ours, tls=True))
    for one in others:
        found.add_row(rows.row(one, tls=False))
        value = rows.ratio(ours, one)
        if value is not None:
            found.ratios[f"tls_{case.model_mb}mb_w{case.workers}_vs_plain"] = value
