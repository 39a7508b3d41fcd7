"""Seeds that invent their own stories about addresses, names, clocks and disk images (I2, I6, I8, I9).

Two sites, each meant to run one cluster, share a pool of eight addresses. A story is a list of independent events, and
the invariants are checked after each of them and ten times per simulated second. The servers, commands and workers are
those of `unattended`, but a small ledger takes the place of a training job.

* `events` draws a story, `run` plays it, and `shrinking` removes the events that a failure does not need.
* `stage` holds the machines, volumes and names. `accidents` changes them, and `people` runs commands and workers.
* `truth` records what has really happened to each data directory, and `checks` compares the clusters with it.
* `ending` repairs the surroundings, and then demands that the cluster heals.
"""
