"""Injects faults into real clusters and checks the results, for `paramserver chaos run` and `chaos soak`.

- `plan`, `plan_file` and `suites` describe which faults to inject, and `schedule` draws their order from a seed.
- `run` goes through the stages of a plan. Each stage has its own cluster, and `nemesis` injects its faults.
- `kinds` registers the kinds of faults, `faults` implements them, and `scene` gives them access to the cluster.
- `load` runs the workloads: training on digits, a counting model (`counting`, `counter`) and a `reader`.
- `readers` adds readers with a short timeout, and `reader_impact` sums up what they experience.
- `script_load` runs a user's script instead, `script_length` fits it to the faults, and `script_verdict` judges it.
- `impact` turns the observations (`observed`) into a `result`, which `table` and `report` display.
- `compare` compares the results of several settings, and estimates what failures cost.
"""
