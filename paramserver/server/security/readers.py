"""Keeps training state from callers with a reader's token (A2 readers-get-weights).

Optimizer state, gradients and random generators reveal more about the training data than the weights do. Workers fetch
them with the same calls with which readers fetch weights, so `gate.py` cannot tell the two apart.
"""

from __future__ import annotations

from collections.abc import Iterable

from paramserver.model.companions import companion
from paramserver.model.run_versions import private_blocks
from paramserver.model.spec import Mode, ModelSpec
from paramserver.model.versions import holds_state
from paramserver.numerics.optimizers import Replace
from paramserver.server.catalogue.state import TokenRole
from paramserver.server.security.tokens import CALLER, forbidden


def is_reader() -> bool:
    """Return whether the current caller may read only weights."""
    caller = CALLER.get()
    return caller is not None and caller.role is TokenRole.READER


def check_read(spec: ModelSpec, blocks: Iterable[int] = (), *, optimizer_state: bool = False) -> None:
    """Raise `Refusal` if a reader asks for optimizer state, or for blocks that hold other training state."""
    if is_reader() and (optimizer_state or _holds_training_state(spec, blocks)):
        raise forbidden(
            f"a reader's token covers only weights, and this call reads training state of {spec.name!r}",
            "use a token with the worker role",
        )


def _holds_training_state(spec: ModelSpec, blocks: Iterable[int]) -> bool:
    if spec.mode is Mode.PUBLISHED:
        return holds_state(spec.name) or not private_blocks(spec).isdisjoint(blocks)
    return isinstance(spec.optimizer, Replace) and companion(spec.name) is not None
