"""Reads and restores the state of a script, for `Run`, `track()`, the Trainer and Lightning.

Each of those calls this package at a boundary between two steps, and has its own timing and storage.

- `objects`: The interface of everything that has state, and its implementation for ordinary objects.
- `values`: Turns containers and home-made objects into plain data, and restores them in place.
- `loaders`, `records`, `resizing`: A loader's position, its stored form, and its conversion for other batches.
- `sources`, `workers`: What a loader's samplers, data set and worker processes carry from pass to pass.
- `random_state`: The global random number generators.
- `variables`, `frames`: Warn about state that the script has not passed.
- `missing`: Rejects state that a restart is known to lack.
- `stacks`: Compares the places in the script at which it has called us.
- `nested`, `snapshot`: Walk, sample and serialize nested state that contains tensors.
- `probe`: The workers' part of `paramserver rehearse`.
"""
