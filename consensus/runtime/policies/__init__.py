"""Decide how a node's groups share its followers, its volume and their leadership. Safety depends on none of this.

* `pacing` limits the lag of followers.
* `disk_budget` divides the volume between the log and the snapshots.
* `preference` chooses the leaders.
"""
