"""Measures many small clients: lookups and asynchronous pushes. Run `python -m benchmarks.clients --help`."""

from pathlib import Path

import paramserver.lab

# The clients of a release before 0.12.0 lack `paramserver.lab.bench`, so they take the workloads from this tree.
paramserver.lab.__path__.append(str(Path(__file__).parents[2] / "paramserver/lab"))
