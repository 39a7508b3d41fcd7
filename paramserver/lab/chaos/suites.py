"""Defines the built-in chaos plans.

- `slice` injects four faults in about 45 s. The test suite runs it, even on a busy machine.
- `quick` injects each brief kind of fault once, and takes a few minutes on two cores.
- `full` injects each kind many times, for more than 500 faults in total.
- `failures` injects the usual failures of a process or a machine. It is the default of `chaos compare`.
- `readers` takes sixteen readers and four asynchronous workers through the events of an online service.
- `soak` injects all kinds into one cluster, for a duration that the user chooses.
"""

from __future__ import annotations

from collections.abc import Mapping

from paramserver.lab.chaos.plan import Entry, FaultPlan

EVERY_KIND = (
    "kill_leader",
    "kill_follower",
    "kill_majority",
    "kill_all",
    "kill_worker",
    "kill_worker_for_good",
    "join_worker",
    "kill_catalogue_leader",
    "pause_leader",
    "pause_worker",
    "partition_leader",
    "partition_one_way",
    "partition_bridge",
    "clog_links",
    "black_hole",
    "loss",
    "delay",
    "duplicate",
    "rate_limit",
    "slow_disk",
    "full_disk",
    "fsync_error",
    "bitflip_wal",
    "bitflip_snapshot",
    "wipe_disk",
    "transfer_storm",
    "membership_churn",
    "replace_node",
    "rolling_restart",
    "rolling_upgrade",
    "overload",
    "clock_jump",
    "stall_leader",
    "lane_cut",
    "lane_one_way",
    "lane_trickle",
    "kill_minority",
)
LASTING = ("filled_volume", "far_slower_disk", "disturbed_slow_disk", "cpu_quota")
"""Each of these kinds takes two minutes, so they run only if `--kinds` or a plan names them."""
OF_READERS = ("change_model",)
"""This kind adds the asynchronous workload, so only the suite `readers` includes it."""
KILL_LEADERS = 50
REPETITIONS = 17
SLICE = ("kill_leader", "kill_worker", "pause_leader", "transfer_storm")
FAILURES = ("kill_leader", "kill_minority", "pause_leader", "kill_worker")

SUITES: Mapping[str, FaultPlan] = {
    "slice": FaultPlan(
        name="slice",
        margin=3,
        rest_s=(0.3, 0.5),
        baseline_s=1.0,
        hang_s=60.0,
        faults=tuple(Entry(kind=kind) for kind in SLICE),
    ),
    "quick": FaultPlan(
        name="quick",
        margin=4,
        rest_s=(0.4, 0.6),
        baseline_s=2.0,
        faults=tuple(Entry(kind=kind) for kind in EVERY_KIND),
    ),
    "full": FaultPlan(
        name="full",
        margin=10,
        rest_s=(0.8, 1.5),
        baseline_s=5.0,
        faults=tuple(
            Entry(kind=kind, repetitions=KILL_LEADERS if kind == "kill_leader" else REPETITIONS) for kind in EVERY_KIND
        ),
    ),
    "failures": FaultPlan(
        name="failures",
        margin=4,
        rest_s=(0.4, 0.6),
        baseline_s=1.0,
        faults=tuple(Entry(kind=kind) for kind in FAILURES),
    ),
    "readers": FaultPlan(
        name="readers",
        margin=4,
        rest_s=(1.5, 2.0),
        digits_pace_ms=100.0,
        async_workers=4,
        readers=16,
        faults=(
            *(Entry(kind=kind) for kind in ("kill_leader", "pause_leader", "partition_leader")),
            *(Entry(kind=kind) for kind in ("rolling_restart", "kill_all", *OF_READERS)),
            # A new server receives a replica of each data group, and is then drained.
            Entry(kind="membership_churn", ranges={"moves": (3.0, 3.0), "kills": (0.0, 0.0)}),
        ),
    ),
    "soak": FaultPlan(
        name="soak",
        margin=5,
        rest_s=(0.8, 2.0),
        baseline_s=5.0,
        together=True,
        faults=tuple(Entry(kind=kind) for kind in EVERY_KIND),
    ),
}
