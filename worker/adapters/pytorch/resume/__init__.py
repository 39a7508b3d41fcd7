"""Reads and restores the state of a script, for `Run`, `track()`, the Trainer and Lightning.

Each of those calls this package at a boundary between two steps, and has its own timing and storage. The parts
that need no PyTorch are in `worker/tracking`.

- `loaders`, `records`, `resizing`: A loader's position, its stored form, and its conversion for other batches.
- `sources`, `workers`: What a loader's samplers, data set and worker processes carry from pass to pass.
- `random_state`: The global random number generators.
- `variables`, `frames`: Warn about state that the script has not passed.
- `stacks`: Compares the places in the script at which it has called us.
- `samples`, `snapshot`: Sample and serialize nested state that contains tensors.
- `probe`: The workers' part of `paramserver rehearse`.
"""
