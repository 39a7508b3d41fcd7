"""Captures a script's own state as plain data, and restores it in place, for `track()` in every client and for `Run`.

Nothing here imports a framework. The stored state of one rank at one step is called a record (S17 tracked-state).

- `objects`: The interface of everything that has state, and its implementation for a script's ordinary objects.
- `values`, `nested`, `arrays`: Convert and restore containers, home-made objects, arrays and tensors.
- `generators`: Reads and restores the global random number generators of Python and NumPy.
- `records`: Finds the record from which a restarted rank resumes.
- `missing`: Reports state that a restart lacks.
"""
