"""Measures a running cluster, for `paramserver bench` (docs/operate/sizing.md).

- `workloads` defines the models and operations, which `benchmarks/clients` uses too.
- `load` describes one measurement: a workload, its clients and its sizes.
- `clients` is a process whose threads run the operations, and `processes` starts and controls such processes.
- `measurement` creates a model, measures it and checks the counts.
- `prediction` calculates the rate that `paramserver plan` predicts.
"""
