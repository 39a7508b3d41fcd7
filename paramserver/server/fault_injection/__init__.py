"""Injects faults into a running server, for tests of the whole system.

This package is active only if the server was started with `--fault-injection`, which requires the server to listen on a
loopback address. Faults cannot be requested over the network.

- `control` serves the Unix socket on which a test harness requests faults. It also stalls the server on request.
- `disk` makes the file system slow or full, or makes a sync fail.
- `volume` limits the write rate and the capacity of the data directory.
- `clock` makes the wall clock jump and drift.
- `lane_sockets` breaks or slows the data connections (lanes) of workers.
"""
