"""Runs one episode: start a peer, inject a fault, and watch until the workers resume, exit or hang.

An episode is invalid if the workers make no progress before the fault. A hang is reported only after every running
worker has been silent for HANG_S.
"""

from __future__ import annotations

import os
import random
import signal
import time
from collections.abc import Iterable
from typing import Any

from benchmarks.faults.peers import judge
from benchmarks.faults.peers.judge import Watched
from benchmarks.faults.peers.ledger import CHECKPOINT_EVERY
from benchmarks.faults.peers.system import KILL_WORKER, PAUSE_SERVER, Peer, Supervised

HANG_S = 30.0
PAUSE_S = 5.0
BACK_S = 1.0
"""The delay before a killed worker is restarted."""
SETTLE_S = 2.0
"""How long to keep running after the fault ends, so that delayed effects are recorded."""
STEPS_AFTER = 30
POLL_S = 0.05
START_S_MAX = 60.0
STOP_S_MAX = 15.0


def episode(kind: type[Peer], fault: str, seed: int) -> dict[str, Any]:
    """Run one episode, and return its result row."""
    rng = random.Random(seed)
    steps = kind.steps_before + rng.randrange(CHECKPOINT_EVERY)
    with kind() as peer:
        peer.wait(lambda: all(one.pushed("step") >= steps for one in peer.records()), f"step {steps}", START_S_MAX)
        pid = peer.worker_pid() if fault == KILL_WORKER else peer.server_pid()
        at_s = inject(peer, fault, pid)
        healed_s = heal(peer, fault, pid)
        restarted = watch(peer, healed_s)
        resumed = all_resumed(peer.records(), healed_s)
        if resumed:
            time.sleep(max(0.0, healed_s + SETTLE_S - time.monotonic()))
            stop(peer)
        records = peer.records()
    return row(kind, fault, seed, records, at_s, resumed=resumed, restarted=restarted)


def inject(peer: Peer, fault: str, pid: int) -> float:
    at_s = time.monotonic()
    os.kill(pid, signal.SIGSTOP if fault == PAUSE_SERVER else signal.SIGKILL)
    peer.struck = {rank for rank, child in peer.workers.items() if child.pid == pid}
    return at_s


def heal(peer: Peer, fault: str, pid: int) -> float:
    """End the fault, and return the time at which it ended.

    A paused process resumes. A killed worker restarts, even if its process is also a server. Any other killed server
    stays down.
    """
    if fault == PAUSE_SERVER:
        time.sleep(PAUSE_S)
        os.kill(pid, signal.SIGCONT)
    elif peer.struck and not isinstance(peer, Supervised):
        time.sleep(BACK_S)
        for rank in peer.struck:
            peer.workers[rank].start()
    return time.monotonic()


def watch(peer: Peer, healed_s: float) -> bool:
    """Wait until all workers have resumed, or all have exited or hung. Return whether the job was restarted."""
    restarted = False
    while not all_resumed(peer.records(), healed_s):
        if isinstance(peer, Supervised) and not restarted and any(not child.running for child in peer.children):
            peer.restart()
            restarted, healed_s = True, time.monotonic()
        since_s = time.monotonic() - HANG_S
        alive = [record for record in peer.records() if peer.workers[record.ranks[0]].running]
        if all(max(healed_s, record.last_event_s) < since_s for record in alive):
            break
        time.sleep(POLL_S)
    return restarted


def all_resumed(records: Iterable[Watched], since_s: float) -> bool:
    return all(record.steps_after(since_s) >= STEPS_AFTER and record.caught_up for record in records)


def stop(peer: Peer) -> None:
    """Stop the workers, and wait for them to record their final counters."""
    peer.stop_file.touch()
    deadline_s = time.monotonic() + STOP_S_MAX
    while time.monotonic() < deadline_s and not all(record.final for record in peer.records()):
        time.sleep(POLL_S)


def row(
    kind: type[Peer], fault: str, seed: int, records: list[Watched], at_s: float, *, resumed: bool, restarted: bool
) -> dict[str, Any]:
    errors = judge.errors(records, at_s)
    seen = judge.ENDED if restarted else judge.ERROR if errors else judge.NOTHING if resumed else judge.HANG
    counted = judge.counted(records)
    stalled = judge.stall_ms(records, at_s) if resumed else None
    return {
        "peer": kind.name,
        "fault": fault,
        "seed": seed,
        "steps_before": min(record.pushed("step") - record.steps_after(at_s) for record in records),
        "seen": seen,
        "what": errors[0][1] if errors and not restarted else None,
        "after_ms": round(errors[0][0] * 1000, 1) if errors and not restarted else None,
        "goes_on": resumed and not restarted,
        "restarted": restarted,
        "stall_ms": None if stalled is None else round(stalled, 1),
        **counted,
        "steps_redone": repeated_steps(records, at_s) if restarted else None,
    }


def repeated_steps(records: Iterable[Watched], at_s: float) -> int:
    """Return the number of steps that were acknowledged before the fault and repeated after it."""
    before: set[int] = set()
    after: set[int] = set()
    for worker in records:
        for line in worker.lines:
            if line["event"] == "step":
                (before if line["time"] < at_s else after).add(line["step"])
    return len(before & after)
