"""Decide how a node's groups share its followers, its volume and their leadership. Safety depends on none of this.

One verdict says what a node can do for its groups. The other policies only read it.

* `followers` and `usage` measure, over the `periods`, and `speed` compares the measurements of all nodes.
* `capacity` remembers a node's earlier speed, and `snapshot_allowance` removes the effects of snapshots.
* `judge` decides a node's state, and `diagnosis` names the cause. `exchange` feeds both, and exchanges the verdicts.
* `pacing` limits the lag of followers.
* `preference` moves leadership to the preferred nodes, and away from unfit ones.
* `disk_budget` divides the volume between the log and the snapshots, and `volume` measures it.
"""
