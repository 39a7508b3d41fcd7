"""The suites of the benchmark, one per module. `python -m benchmarks.push_pull --suite NAME` runs one."""
