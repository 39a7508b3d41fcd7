"""Profiles paramserver's processes under load: CPU time per thread, and stack samples from py-spy."""

from __future__ import annotations

import argparse
from pathlib import Path

from benchmarks.common import profile
from benchmarks.push_pull import rows
from benchmarks.push_pull.case import Case
from benchmarks.push_pull.comparing import Found
from benchmarks.push_pull.ours import OurOptions, Ours
from benchmarks.push_pull.turns import Effort, Turns, take_turn, warm_up

GIL_SAMPLING_FACTOR = 3
"""The GIL is sampled this many times longer than the stacks, so that a partly counted step matters little."""


def profiled(options: argparse.Namespace, effort: Effort) -> Found:
    """Profile each case. Times and stacks come from separate turns, because py-spy itself uses CPU time."""
    found = Found()
    for model_mb in options.model_mb or [64]:
        for workers in options.workers or [1]:
            case = Case(model_mb=model_mb, workers=workers, codec=(options.codec or ["fp32"])[0])
            directory = Path(options.profile) / f"{case.model_mb}mb-{case.workers}w"
            with Ours(case, OurOptions(replicas=options.replicas)) as system:
                step_s = warm_up(system, effort.warm_up_mb, effort.settle_s)
                pids = {child.name: child.pid for child in system.children}
                threads = profile.Threads(pids)
                turn = take_turn(system, effort.seconds, step_s, effort.settle_s)
                by_thread = threads.since((turn.steps + 1) * case.step_bytes / 1e9)
                seconds = max(1, round(effort.seconds))
                # Grant more steps than the ranks can take during the sampling. The remaining steps never run.
                system.gate.grant(round(4 * (1 + GIL_SAMPLING_FACTOR) * seconds / step_s) + 10)
                frames = profile.record(pids, seconds, directory)
                before = system.taken()
                servers = {name: pid for name, pid in pids.items() if pid in system.server_pids()}
                held = profile.interpreter_held_s(servers, GIL_SAMPLING_FACTOR * seconds, directory)
                moved_gb = (system.taken() - before) * case.step_bytes / 1e9
                system.check()
                per_gb = {name: round(held_s / moved_gb, 3) for name, held_s in held.items() if moved_gb}
                extra = {"cpu_s_per_gb_by_thread": by_thread, "interpreter_held_s_per_gb": per_gb, "frames": frames}
                found.add_row(rows.row(Turns(system, [turn]), **extra))
    return found
