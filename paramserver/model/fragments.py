"""Finds the models that belong to the same DiLoCo training run.

A run can split its parameters into *fragments*, which it exchanges at different times. The servers store each fragment
as a separate model, named `NAME.0`, `NAME.1`, and so on. User-facing commands and pages show these models together as
`NAME`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from paramserver.model.spec import Mode, ModelSpec, TensorSpec

FROZEN_PREFIX = "paramserver.frozen:"
"""The digest of a run's frozen parameters is stored as a tensor alias with this prefix. Such an alias is not a real
name of the tensor.
"""


def names_of(tensor: TensorSpec) -> list[str]:
    """Return all names that the tensor has in exported weights."""
    return [tensor.name, *(alias for alias in tensor.aliases if not alias.startswith(FROZEN_PREFIX))]


def fragment_name(run: str, index: int) -> str:
    return f"{run}.{index}"


def are_fragments(specs: Sequence[ModelSpec]) -> bool:
    """Return whether these models can be the fragments of one run.

    Two separate runs of the same network may happen to be named `lr.0` and `lr.1`. Such runs have the same tensor
    names, whereas fragments never share a tensor name.
    """
    names = [tensor.name for spec in specs for tensor in spec.tensors]
    return len(specs) > 1 and all(spec.mode is Mode.ROUNDS for spec in specs) and len(set(names)) == len(names)


def fragmented_runs(specs: Iterable[ModelSpec]) -> dict[str, list[ModelSpec]]:
    """Find the fragmented runs among these models, and map the name of each run to its fragments in order."""
    by_name = {spec.name: spec for spec in specs}
    runs = {}
    for run in (name.removesuffix(".0") for name in by_name if name.endswith(".0")):
        fragments: list[ModelSpec] = []
        while (name := fragment_name(run, len(fragments))) in by_name:
            fragments.append(by_name[name])
        if run and run not in by_name and are_fragments(fragments):
            runs[run] = fragments
    return runs
