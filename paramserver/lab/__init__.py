"""Runs clusters of real processes on this machine, for the demos, chaos runs, tests and benchmarks.

- `cluster` starts, kills, pauses and restarts servers and workers.
- `records` reads the events that workers write.
- `raw` reads from one replica. `final` uses it to read a model from every replica after a run.
- `stalls` computes how long a fault stalled training.
- `faults`, `bitflips`, `links` and `hosts` inject disk, clock and network faults.
- `demos` and `chaos` train under faults and check the result.
- `bench` measures a user's cluster.
- `scripts` runs a user's script, and compares its runs.
- `simulation` runs a cluster deterministically, without real processes.

Terminal output belongs to `paramserver.cli`.
"""
