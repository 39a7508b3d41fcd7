"""Implements `paramserver sim replay SEED`, which repeats one run of the deterministic simulator.

The same seed and flags always produce the same events, and therefore the same trace hash.
"""

from __future__ import annotations

import json
from dataclasses import replace

from paramserver.cli import blas, codes, flags
from paramserver.cli.flags import Flag
from paramserver.cli.lab.sim_run import KINDS, NODES_MAX, SEED_MAX
from paramserver.cli.protocol import PROTOCOL

DESCRIPTION = "Replay one seed of the deterministic simulator, with the same faults, events and result."
EPILOG = "example:\n  paramserver sim replay 17 --trace\n"
FLAGS = (
    Flag("SEED", "the seed", flags.integer(0, SEED_MAX), required=True),
    Flag("--trace", "print the last events even if the run passes"),
    Flag("--shrink", "on failure, search for a smaller case with the same failure"),
    Flag("--nodes", "number of nodes [chosen by the seed]", flags.integer(1, NODES_MAX)),
    Flag("--kind", "what to simulate: all (chosen by the seed), " + ", ".join(KINDS[1:]), flags.choice(*KINDS), "all"),
    PROTOCOL,
)


def run(values: flags.Values, problems: list[str]) -> int:
    flags.raise_problems(problems, "sim replay")
    blas.one_thread()
    from paramserver.lab.simulation import campaign

    kind = "" if values["kind"] == "all" else values["kind"]
    seed, nodes, protocol = values["SEED"], values["nodes"], values["protocol"]
    case = campaign.draw_case(seed, kind=kind, nodes=nodes, protocol=protocol)
    if values["trace"]:
        case = replace(case, options=replace(case.options, keep_trace=True))
    report = campaign.run_case(case, kind=kind)
    heading = ""
    if values["shrink"] and not report.ok:
        shrunk = campaign.shrink_one(seed, report, kind=kind, nodes=nodes, protocol=protocol)
        case, report, heading = shrunk.case, shrunk.report, f"after {shrunk.runs} runs, shrunk to:\n"
    if report.trace:
        print(report.trace)
        print()
    print(heading + campaign.describe(case, report, kind=kind))
    print(f"\nseed {seed}: {report.failure or 'fine'}")
    shown = {
        "seed": seed,
        "ok": report.ok,
        "failure": report.failure,
        "trace_hash": report.trace_hash,
        "events": report.events,
        "simulated_ms": report.simulated_ms,
        "operations_checked": report.operations_checked,
        "faults": report.faults,
    }
    print(json.dumps(shown))
    return codes.OK if report.ok else codes.CHECK_FAILED
