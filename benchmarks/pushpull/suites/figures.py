"""Ours against peers and against one replica: the cases that are asked for, or those of the documentation's table."""

from __future__ import annotations

import argparse
from dataclasses import dataclass, field, replace

from benchmarks.pushpull.case import Case
from benchmarks.pushpull.comparing import Found, compare
from benchmarks.pushpull.ours import OurOptions
from benchmarks.pushpull.turns import Effort

TORCH = ("torch-rpc", "torch-rpc-plain")


@dataclass(frozen=True, slots=True, kw_only=True)
class Line:
    """`peers`: None stands for all that are asked for. `against_one`: against one replica of ours, too."""

    case: Case
    peers: tuple[str, ...] | None = None
    against_one: bool = False
    ours: OurOptions = field(default_factory=OurOptions)


BY_WORKERS = tuple(Case(model_mb=64, workers=workers) for workers in (1, 2, 4))
BF16_LOG = OurOptions(log_codec="bf16")
TABLE: tuple[Line, ...] = (
    *(Line(case=case, against_one=True) for case in BY_WORKERS),
    *(Line(case=case, peers=TORCH, ours=BF16_LOG) for case in BY_WORKERS),
    *(Line(case=case, peers=TORCH, ours=OurOptions(replicas=1)) for case in BY_WORKERS),
    Line(case=Case(model_mb=64, workers=2, codec="bf16"), peers=TORCH),
    Line(case=Case(model_mb=64, workers=2, codec="bf16"), peers=TORCH, ours=BF16_LOG),
    Line(case=Case(model_mb=256, workers=2), peers=TORCH),
    Line(case=Case(model_mb=1, workers=1), peers=TORCH),
)
"""What targets are set for."""


def run(options: argparse.Namespace, effort: Effort) -> Found:
    found = Found()
    for line in lines(options):
        peers = [one for one in options.peers if line.peers is None or one in line.peers]
        if line.ours != OurOptions() and not peers:
            continue
        ours = replace(line.ours, transport=options.transport)
        against_one = line.against_one and options.against_one
        found.add(compare(line.case, ours, peers=peers, against_one=against_one, effort=effort))
    if variant := _asked_for(options).variant:
        # A run of one variant alone calls its ratios as before, too.
        found.ratios |= {name.replace(variant, "", 1): value for name, value in found.ratios.items()}
    return found


def _asked_for(options: argparse.Namespace) -> OurOptions:
    return OurOptions(replicas=options.replicas, log_codec=options.log_codec)


def lines(options: argparse.Namespace) -> list[Line]:
    ours = _asked_for(options)
    if options.model_mb is options.workers is options.codec is options.optimizer is None and ours == OurOptions():
        return list(TABLE)
    return [
        Line(case=Case(model_mb=model_mb, workers=workers, codec=codec, optimizer=kind), against_one=True, ours=ours)
        for kind in options.optimizer or ["sgd"]
        for codec in options.codec or ["fp32"]
        for model_mb in options.model_mb or [64]
        for workers in options.workers or [1, 2, 4]
    ]
