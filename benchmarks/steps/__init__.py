"""Measures the synchronous step by size and number of workers. Run `python -m benchmarks.steps --help`."""
