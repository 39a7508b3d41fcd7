"""The table of measurements in docs/operate/sizing.md."""

from __future__ import annotations

from typing import Any

from benchmarks.common.markdown import grid, sourced


def resizing(result: dict[str, Any]) -> str:
    resize, zones, rows = result["resize"], result["zones"], result["rows"]
    stages = [resize[stage] for stage in ("before", "grown", "after")]
    changes = [resize[change] for change in ("growing", "shrinking")]
    table = grid(
        (f"A {resize['model_mb']} MB AdamW model, 12 groups", "3 servers", f"{resize['servers']} servers", "3 again"),
        [
            ("State of the busiest server, MB", *(round(stage["state_mb"]) for stage in stages)),
            ("The busiest server's share of gradients", *(f"{one['share_of_gradients']:.0%}" for one in stages)),
            ("Resident memory of node 1, MB", *(stage["node_1_resident_mb"] for stage in stages)),
            ("Median step, s", *(stage["median_step_s"] for stage in stages)),
            ("Moves of the one rebalance", None, *(change["moves"] for change in changes)),
            ("Its duration, s", None, *(change["seconds"] for change in changes)),
            ("Longest step during it, s", None, *(change["longest_step_s"] for change in changes)),
        ],
    )
    ratio, before, after = resize["busiest_ratio"], rows["before"], rows["after_kill"]
    text = f"""
- **Resizing** (one run, all servers on one machine). The busiest server's state falls to {ratio["state_mb"]:.2f} times,
  and its gradient traffic to {ratio["share_of_gradients"]:.2f} times.
  After {resize["steps"]} steps, the weights are {"" if resize["bit_identical"] else "NOT "}bit-identical.
- **Zones** (simulated). One of three zones was lost during each of {zones["zones_lost"]} rebalances between three
  and six nodes. Training stopped or went wrong in {len(zones["failures"])} of them.
- **Rows** (one run{", with `--quick`" * rows["quick"]}). Six servers trained {rows["rows_stored"]:,} rows of 8 values,
  at a median of {before["median_step_s"]} s per step of 100,000 keys. After a leader was killed, the longest step took
  {after["longest_step_s"]} s, and the rows were {"" if rows["exact"] else "NOT "}exact.
  The busiest server used {rows["resident_mb"]:,} MB, and `plan` estimated {rows["planned_mb"]:,} MB."""
    others = [describe(result[part]) for part, describe in _OTHER_PARTS.items() if part in result]
    return sourced([*table, text, *others], result)


def _failover(part: dict[str, Any]) -> str:
    exact = part["bit_identical"] and part["tracked_state_intact"]
    return f"""\
- **Many ranks** (one run, all ranks in one process). {part["ranks"]:,} ranks took {part["steps"]} clipped steps
  with tracked state, at a median of {part["step_s"]} s per step of 16 KiB. The step in which a leader was killed took
  {part["failover_step_s"]} s. The weights were {"" if exact else "NOT "}bit-identical to the reference sum."""


def _cpu(part: dict[str, Any]) -> str:
    few, many = part["few"], part["many"]
    return f"""\
- **CPU time per rank and step** (one run). A server needs {few["step_ms_per_rank"]:.2f} ms with {few["ranks"]} ranks,
  and {many["step_ms_per_rank"]:.2f} ms with {many["ranks"]:,}, which is {part["ratio"]} times as much.
  It has {few["threads"]} and {many["threads"]} threads."""


def _fsdp(part: dict[str, Any]) -> str:
    return f"""\
- **FSDP2** (one run, {part["processes"]} processes, {part["model_mb"]:,} MB). Beyond PyTorch's own memory,
  a process holds at most {part["steps_models"]} times the model for steps, {part["checkpoint_models"]} times with a
  save and a load, and {part["rounds_models"]} times for DiLoCo rounds."""


_OTHER_PARTS = {"ranks_failover": _failover, "ranks_cpu": _cpu, "fsdp_memory": _fsdp}
