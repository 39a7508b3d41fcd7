"""Captures a script's own state as plain data, and restores it in place, for `track()` in every client and for `Run`.

Nothing here imports a framework. The stored state of one rank at one step is called a record (S17 tracked-state).

- `objects`: The interface of everything that has state, and its implementation for a script's ordinary objects.
- `values`, `nested`, `arrays`: Convert and restore containers, home-made objects, arrays and tensors.
- `generators`: Reads and restores the global random number generators of Python and NumPy.
- `records`: Finds the record from which a restarted rank resumes.
- `missing`: Reports state that a restart lacks.

The adapters use only `missing` and the names below.
"""

from paramserver.worker.tracking.generators import global_state, set_global_state
from paramserver.worker.tracking.nested import TENSOR, leaves, mapped, replace_tensors, tensors_in
from paramserver.worker.tracking.objects import ObjectState, State, Stateful
from paramserver.worker.tracking.values import (
    HOST_GENERATORS,
    NAMESPACES,
    Encoder,
    accessors,
    existing,
    has_state_dict,
    is_home_made,
    restore,
)

__all__ = [
    "HOST_GENERATORS",
    "NAMESPACES",
    "TENSOR",
    "Encoder",
    "ObjectState",
    "State",
    "Stateful",
    "accessors",
    "existing",
    "global_state",
    "has_state_dict",
    "is_home_made",
    "leaves",
    "mapped",
    "replace_tensors",
    "restore",
    "set_global_state",
    "tensors_in",
]
