"""Decides which names a stored model belongs to, for access tokens (M6 recorded-owners).

A name alone proves nothing: `llama-3.1` may be fragment 1 of `llama-3`, or another job's model. The evidence depends on
the kind of internal model:

- The versions and parts of published weights have the mode PUBLISHED, in which the name `NAME@...` is reserved.
- A companion has its owner's id in its name, and the optimizer `Replace`.
- `NAME.epochs` and `NAME.lightning` hold a single placeholder tensor.
- Fragments and `NAME.buffers` can look like any user's model, so their creator records `ModelSpec.internal`.

Releases before 0.13.0 stored no such record. For their models, `is_established` examines the models around them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping

from paramserver.model.companions import BUFFERS, COMPANION, FRAGMENT, internal
from paramserver.model.fragments import are_fragments, fragment_name
from paramserver.model.spec import Mode, ModelSpec
from paramserver.model.versions import DELTA, NEXT, PART, SEPARATOR, whole_name
from paramserver.numerics.optimizers import Replace, sgd

_PART_OR_VERSION = re.compile(rf"{PART}[0-9]+|[0-9]+(?:{DELTA}|{re.escape(NEXT)})?")
_PLACEHOLDER = "unused"
FRAGMENTS_MAX = 1024
"""A model without a record is no fragment if its number is higher, because a cluster holds no more models."""


def needs_record(spec: ModelSpec) -> bool:
    """Return whether only `ModelSpec.internal` can tell this model from an internal one."""
    found = internal(spec.name, spec.mode)
    return found is not None and found[1] in (BUFFERS, FRAGMENT)


def possible_owners(name: str) -> list[str]:
    """Return the names to which a model with this name could belong."""
    found, published = internal(name, None), name.rpartition(SEPARATOR)[0]
    return ([found[0]] if found else []) + ([published, whole_name(published)] if published else [])


def owners(spec: ModelSpec, established: Callable[[ModelSpec], bool]) -> list[str]:
    """Return the other names that the model belongs to. `established` decides for a model that lacks its record."""
    if spec.mode is Mode.PUBLISHED:
        published, _, last = spec.name.rpartition(SEPARATOR)
        return [published, whole_name(published)] if published and _PART_OR_VERSION.fullmatch(last) else []
    if (found := internal(spec.name, spec.mode)) is None:
        return []
    owner, kind = found
    if needs_record(spec):
        belongs = established(spec) if spec.internal is None else spec.internal
    elif kind is COMPANION:
        belongs = isinstance(spec.optimizer, Replace)
    else:
        belongs = [tensor.name for tensor in spec.tensors] == [_PLACEHOLDER] and not spec.tables
    return [owner] if belongs else []


def relatives(spec: ModelSpec) -> list[str]:
    """Return the names that `is_established` needs: the owner's, and for a fragment those of its run up to its own."""
    owner, _, suffix = spec.name.rpartition(".")
    count = max(int(suffix) + 1, 2) if spec.mode is FRAGMENT.mode and int(suffix) < FRAGMENTS_MAX else 0
    return [owner, *(fragment_name(owner, index) for index in range(count))]


def is_established(spec: ModelSpec, stored: Mapping[str, ModelSpec]) -> bool:
    """Return whether a model that lacks its record is internal. `stored` has those of its `relatives` that exist."""
    owner, *names = relatives(spec)
    if spec.mode is not FRAGMENT.mode:
        is_constant = spec.optimizer == sgd(1.0) and spec.ranks == 1 and not spec.param_groups and not spec.tables
        return is_constant and owner in stored
    fragments = [stored[name] for name in names if name in stored and stored[name].internal is not False]
    return owner not in stored and len(fragments) == len(names) and are_fragments(fragments)
