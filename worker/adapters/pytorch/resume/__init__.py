"""Reads and restores the state of a script, for `Run`, `track()`, the Trainer and Lightning.

- `stateful`: Reads and sets the state of objects and data loaders.
- `peeks`: Lets a script look at a batch before an epoch's loop.
- `random_state`: Reads and sets the global random number generators.
- `snapshot`: Serializes nested state that contains tensors.
- `running_totals`: Warns about untracked accumulators after a restart.
- `probe`: The workers' part of `paramserver rehearse`.
"""
