"""Compares paramserver with its peers and with a single replica, for each requested case."""

from __future__ import annotations

import argparse

from benchmarks.push_pull.case import Case
from benchmarks.push_pull.comparing import Found, compare
from benchmarks.push_pull.ours import OurOptions
from benchmarks.push_pull.turns import Effort


def run(options: argparse.Namespace, effort: Effort) -> Found:
    found = Found()
    ours = OurOptions(replicas=options.replicas, log_codec=options.log_codec, transport=options.transport)
    for case in cases(options):
        found.add(compare(case, ours, peers=options.peers, against_one=options.against_one, effort=effort))
    return found


def cases(options: argparse.Namespace) -> list[Case]:
    return [
        Case(model_mb=model_mb, workers=workers, codec=codec, optimizer=kind)
        for kind in options.optimizer or ["sgd"]
        for codec in options.codec or ["fp32"]
        for model_mb in options.model_mb or [64]
        for workers in options.workers or [1, 2, 4]
    ]
