"""Groups the kinds of faults by their target, for reports and `--help`."""

from __future__ import annotations

from collections.abc import Iterable

TARGETS = {
    "Server processes": "kill_leader kill_catalogue_leader kill_follower kill_minority kill_majority kill_all "
    "pause_leader stall_leader clock_jump",
    "Disks": "bitflip_wal bitflip_snapshot fsync_error full_disk slow_disk wipe_disk",
    "One impaired leader": "filled_volume far_slower_disk disturbed_slow_disk cpu_quota",
    "Links between servers": "partition_leader partition_one_way partition_bridge clog_links black_hole loss delay "
    "duplicate rate_limit",
    "Workers' data connections": "lane_cut lane_one_way lane_trickle",
    "Operations": "transfer_storm membership_churn replace_node rolling_restart change_model",
    "Workers": "kill_worker pause_worker overload kill_worker_for_good join_worker",
}


def by_target(kinds: Iterable[str]) -> dict[str, list[str]]:
    """Group kinds in the order of TARGETS. Unknown kinds, such as those of a newer release, come last."""
    given = set(kinds)
    groups = {target: [kind for kind in names.split() if kind in given] for target, names in TARGETS.items()}
    groups["Other"] = sorted(given.difference(*groups.values()))
    return {target: some for target, some in groups.items() if some}
