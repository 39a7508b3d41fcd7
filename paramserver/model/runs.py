"""Recognizes the models that together form one run with fragments: `NAME.0`, `NAME.1`, and so on.

The servers treat fragments as separate models. Commands and pages that users see present them under the run's name.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from paramserver.model.spec import Mode, ModelSpec, TensorSpec

FROZEN_PREFIX = "paramserver.frozen:"
"""An alias with this prefix is not a name of its tensor. It records the digest of the run's frozen parameters."""


def names_of(tensor: TensorSpec) -> list[str]:
    """The names under which exported weights contain the tensor."""
    return [tensor.name, *(alias for alias in tensor.aliases if not alias.startswith(FROZEN_PREFIX))]


def fragment_name(run: str, index: int) -> str:
    return f"{run}.{index}"


def are_fragments(specs: Sequence[ModelSpec]) -> bool:
    """Whether these models can be the fragments of one run. Separate runs that happen to be named `lr.0` and `lr.1`
    are not, because they have tensor names in common."""
    names = [tensor.name for spec in specs for tensor in spec.tensors]
    return len(specs) > 1 and all(spec.mode is Mode.ROUNDS for spec in specs) and len(set(names)) == len(names)


def fragmented_runs(specs: Iterable[ModelSpec]) -> dict[str, list[ModelSpec]]:
    """The runs with fragments among these models: the name of each run, and its fragments in order."""
    by_name = {spec.name: spec for spec in specs}
    runs = {}
    for run in (name.removesuffix(".0") for name in by_name if name.endswith(".0")):
        fragments: list[ModelSpec] = []
        while (name := fragment_name(run, len(fragments))) in by_name:
            fragments.append(by_name[name])
        if run and run not in by_name and are_fragments(fragments):
            runs[run] = fragments
    return runs
