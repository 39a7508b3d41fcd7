"""What training notices of new certificates, of nodes that restart in turn, and of tokens that are revoked.

    python -m benchmarks.credentials --rounds 5 --out FILE

Three servers under TLS, with access tokens; two ranks push and pull without a pause. In each round certificates of all
nodes and clients are made again, each node is stopped and started, and the token of another trainer is revoked. Three
things must hold: every acknowledged push is in the model, once; no step takes longer than half a second; and whoever
had the revoked token is cut off within a second. `--quick` is one round, and measures nothing worth knowing.

Owns the order of events and the judgement. Must not know: how ranks push.
"""

from __future__ import annotations

import argparse
import os
import ssl
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

if __package__ in (None, ""):  # run as a file
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import numpy as np

import paramserver
from benchmarks.common import machine, results, secured, targets
from benchmarks.common.targets import Row, Target
from benchmarks.pushpull import pacing
from benchmarks.pushpull.case import Case
from benchmarks.pushpull.load import MODEL
from benchmarks.pushpull.ours import OurOptions, Ours
from paramserver.admin import status
from paramserver.admin.requests import Admin
from paramserver.errors import ParameterServerError
from paramserver.net.tls import ACCESS_TOKEN, ENVIRONMENT

WORKERS = 2
STEP_TIMEOUT_S = 120.0
WHOLE_TIMEOUT_S = 60.0
UNDISTURBED = "undisturbed"
ENDLESS = 1 << 40
OTHER = {"w": np.ones(16, np.float32)}
TARGETS = (
    Target("lost", "acknowledged pushes lost", 0, None, less=True),
    Target("duplicated", "pushes applied twice", 0, None, less=True),
    Target("longest_step_ms", "the longest step, ms", 500, None, less=True),
    Target("cut_off_ms", "a revoked token's last push, ms after it was revoked", 1000, None, less=True),
)


class Guarded(Ours):
    """Its ranks have a worker's token, and this process an admin's."""

    def start_rank(self, rank: int) -> None:
        if rank == 0:
            admin = Admin(list(self.cluster.addresses.values()))
            os.environ[ACCESS_TOKEN] = admin.create_token("admin")[0]
            self.tree.environment[ACCESS_TOKEN] = admin.create_token("worker", MODEL)[0]
        super().start_rank(rank)


class Trainer(threading.Thread):
    """Trains a small model of its own until its token ends."""

    def __init__(self, endpoints: str, token: str, name: str) -> None:
        super().__init__(daemon=True)
        files = paramserver.Tls(*(os.environ[each] for each in ENVIRONMENT), access_token=token)
        self._client = paramserver.connect(endpoints, tls=files)
        self._model = self._client.model(
            name, {"w": (16,)}, optimizer=paramserver.sgd(1.0), ranks=1, rank=0, initial={"w": np.zeros(16, np.float32)}
        )
        self._model.push_pull(OTHER).result()
        self.last_s = time.monotonic()

    def run(self) -> None:
        with self._client:
            try:
                while True:
                    self._model.push_pull(OTHER).result()
                    self.last_s = time.monotonic()
            except ParameterServerError:
                pass


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5, help="how often all of it is done [5]")
    parser.add_argument("--model-mb", type=int, default=1, help="[1]")
    parser.add_argument("--rest-s", type=float, default=3.0, help="training between two events [3]")
    parser.add_argument("--quick", action="store_true", help="one round, in under a minute")
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args(arguments)
    if options.quick:
        options.rounds, options.rest_s = 1, 0.5
    found = measured(options.model_mb, options.rounds, options.rest_s)
    print("\n".join(targets.table(found["targets"])), file=sys.stderr)
    about = {"benchmark": "credentials", "command": machine.command("credentials"), "machine": machine.machine()}
    results.write({**about, "versions": machine.versions(), "quick": options.quick, **found}, options.out)
    return 1 if any(row["met"] is False for row in found["targets"]) else 0


def measured(model_mb: int, rounds: int, rest_s: float) -> dict[str, Any]:
    system = Guarded(Case(model_mb=model_mb, workers=WORKERS), OurOptions(tls=True))
    with secured.shown(secured.environment(system.certificates, secured.CLIENT) | {ACCESS_TOKEN: ""}), system:
        system.step(10, STEP_TIMEOUT_S)
        system.gate.grant(ENDLESS)
        spans: list[tuple[str, float, float]] = []
        cut_off_ms: list[float] = []

        def during(name: str, event: Callable[[], None]) -> None:
            """Steps that begin or end within it, or in the rest after it, are its own."""
            begun_s = time.monotonic()
            event()
            time.sleep(rest_s)  # the load that is measured
            system.check()
            spans.append((name, begun_s, time.monotonic()))

        for number in range(rounds):
            during(UNDISTURBED, lambda: time.sleep(rest_s))
            during("new certificates", lambda: renew(system))
            for node in system.cluster.servers:
                during("restart of a node", lambda node=node: restart(system, node))  # type: ignore[misc]
            during("revoked token", lambda number=number: cut_off_ms.append(revoke(system, number)))  # type: ignore[misc]
        acknowledged, versions = stopped(system)
        steps = [step for record in system.records for step in pacing.read(record, 10, pacing.taken(record))]
    rows = [row(name, spans, steps) for name in dict.fromkeys(name for name, *_ in spans)]
    values = {
        "lost": float(max(0, acknowledged - min(versions))),
        "duplicated": float(max(0, max(versions) - acknowledged - 1)),  # the step that was under way may be in
        "longest_step_ms": max(one["longest_step_ms"] for one in rows),
        "cut_off_ms": max(cut_off_ms),
    }
    return {
        "rounds": rounds,
        "acknowledged": acknowledged,
        "model_versions": sorted(set(versions)),
        "rows": rows,
        "targets": [target.judged(values[target.name]) for target in TARGETS],
    }


def row(name: str, spans: list[tuple[str, float, float]], steps: list[pacing.Step]) -> Row:
    own = [(begun_s, ended_s) for each, begun_s, ended_s in spans if each == name]
    lengths = [
        1000 * (step.end_s - step.begin_s)
        for step in steps
        if any(step.end_s > begun_s and step.begin_s < ended_s for begun_s, ended_s in own)
    ]
    return {
        "event": name,
        "times": len(own),
        "steps": len(lengths),
        "step_ms": {"p50": results.percentile(lengths, 0.5), "p99": results.percentile(lengths, 0.99)},
        "longest_step_ms": round(max(lengths), 1),
    }


# --- events ---------------------------------------------------------------------------------------------------------


def renew(system: Ours) -> None:
    """Returns when every server shows its new certificate."""
    addresses = system.cluster.addresses.values()
    before = {address: shown_by(address) for address in addresses}
    secured.create(system.certificates)
    system.wait(
        lambda: all(shown_by(address) != before[address] for address in addresses), "new certificate", WHOLE_TIMEOUT_S
    )


def shown_by(address: str) -> str:
    host, _, port = address.rpartition(":")
    return ssl.get_server_certificate((host, int(port)), timeout=STEP_TIMEOUT_S)


def restart(system: Ours, node: int) -> None:
    """As an operator does it."""
    told = system.cluster.command("health", "--wait", str(WHOLE_TIMEOUT_S), "--without", str(node))
    if told.returncode:
        raise RuntimeError(f"node {node} may not be stopped: {told.stdout}{told.stderr}")
    system.cluster.restart(node)


def revoke(system: Ours, number: int) -> float:
    """Returns after how many milliseconds the last push under the token was acknowledged."""
    admin = Admin(list(system.cluster.addresses.values()))
    token, _ = admin.create_token("worker", "other*")
    trainer = Trainer(system.cluster.endpoints, token, f"other{number}")
    trainer.start()
    begun_s = time.monotonic()
    admin.revoke_token(token.split("_")[1])
    trainer.join(STEP_TIMEOUT_S)
    if trainer.is_alive():
        raise RuntimeError("a revoked token trains on")
    return round(1000 * max(0.0, trainer.last_s - begun_s), 1)


def stopped(system: Ours) -> tuple[int, list[int]]:
    """Ends the ranks. Returns the steps that were acknowledged to every rank, and the versions of all replicas."""
    for child in system.children:
        if child.name.startswith("load"):
            child.kill()
    acknowledged = max(pacing.taken(record) for record in system.records)
    versions: list[int] = []

    def equal() -> bool:
        answers = system.cluster.statuses(blocks=True)
        models = [model.model for node in status.reached(answers) for model in node.models if model.name == MODEL]
        found = status.block_states(answers, models[0]) if models else {}
        versions[:] = [copy.version for copies in found.values() for copy in copies.values()]
        return len(status.reached(answers)) == len(system.cluster.servers) and len(set(versions)) == 1

    system.cluster.wait_for(equal, "all replicas to be at one version")
    return acknowledged, versions


if __name__ == "__main__":
    raise SystemExit(main())
