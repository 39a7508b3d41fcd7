"""The replicated state machine of a data group. Every replica computes the same state from the same log.

`commands.py` defines the log entries, and `machine.py` applies them. `state.py` holds the weights and runs the
optimizer, and `snapshots.py` saves them. The package `tables` adds embedding tables.
"""
