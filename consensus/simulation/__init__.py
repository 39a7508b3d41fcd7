"""A deterministic simulator that runs the real consensus code on a virtual clock, network and disks.

A seed determines the cluster, the load and the faults, so a failing run can be replayed. Read the modules in this
order:

* `run`, `case`, `churn`, `paxos` and `profile` turn a seed into the settings of a run.
* `cluster` drives the run, and `interface` lists what it shares.
* `host` and `node` simulate one machine and check its replicas. `bare_node` runs only the consensus runtime on it.
* `schedule`, `threads`, `loop`, `network`, `connections` and `wire` simulate time, threads and the network.
* `faults`, `plans`, `fault_injector` and `damage` define, schedule and inject faults.
* `administrator` changes group membership, and `roster` tracks where the replicas are.
* `load`, `clients` and `ledger` are the default workload.
* `safety_monitor`, `quorums`, `claims`, `witness`, `requests` and `bounds` check invariants during the run.
* `history` and `linearizability` check the clients' results after the run.
* `trace`, `report` and `shrink` record a run and minimize a failure. `errors` defines the exceptions.
"""
