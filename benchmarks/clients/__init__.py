"""Measures many small clients: lookups and asynchronous pushes. Run `python -m benchmarks.clients --help`."""
