"""Simulates a job beside one impaired server, to test the servers' policies (C11 one-verdict).

* `scenario` draws a seed's machines, jobs and fault, and scales the servers' limits down.
* `machines` gives the servers their disks, links and CPUs, and impairs one of them.
* `clients` trains, takes locks and creates models. No call may fail.
* `stranded` is a worker that cannot reach one leader, in seeds without another fault.
* `operator` reads the servers' statuses, as `paramserver health` does.
* `expectations` derives from the scenario what the fault must cause, and what it may cost.
* `script` leads through a run, and checks progress, truth and calm.
* `load` connects these parts to the simulated cluster.
"""
