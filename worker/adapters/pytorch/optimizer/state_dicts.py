"""Implements `state_dict` and `load_state_dict` for a `DistributedOptimizer` and its original optimizers.

A checkpoint that is loaded before this process's first step is handled according to the model on the servers:

- A model that has made no step starts from the checkpoint, with its state and its step.
- A model that is further along keeps its own state, if the checkpoint belongs to the same run.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Mapping
from typing import Any

import torch

from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.optimizer.originals import Originals
from paramserver.worker.adapters.pytorch.optimizer.own_optimizers import load_exactly
from paramserver.worker.adapters.pytorch.optimizer.participant import Participant
from paramserver.worker.adapters.pytorch.optimizer.state.moments import updates_in, was_used

log = logging.getLogger("paramserver")

STAMP = "paramserver"
"""The key under which a state dict names its model and its step. PyTorch ignores it."""


class StateDicts:
    def __init__(self, participant: Participant, originals: Originals) -> None:
        self._participant, self._originals = participant, originals
        self._on_servers = originals.on_servers

    def attach(self) -> None:
        """Take over the originals' methods, and handle state that the script loaded before it wrapped them."""
        originals, participant = self._originals, self._participant
        for one in originals.members:
            vars(one).update(
                state_dict=functools.partial(self.save, one), load_state_dict=functools.partial(self.load, member=one)
            )
            vars(one)["add_param_group"] = participant.settings.owner.add_param_group
        if was_used(state := originals.state):
            if participant.fresh:
                self._start(None, state)
            elif self._on_servers is not None and not participant.options.asynchronous:
                participant.accept_earlier_load(_updates(state))
        if self._on_servers is not None:
            originals.state = self._on_servers

    def close(self) -> None:
        for one in self._originals.members:
            for name in ("state_dict", "load_state_dict", "add_param_group"):
                vars(one).pop(name, None)

    def save(self, member: torch.optim.Optimizer | None = None) -> dict[str, Any]:
        originals, model = self._originals, self._participant.model
        members, state = originals.members if member is None else [member], originals.state
        originals.groups()
        if hidden := self._on_servers is not None and internals.in_accelerate_prepare():
            originals.state = {}
        try:
            states = [type(one).state_dict(one) for one in members]
        finally:
            if hidden:
                originals.state = state
        saved = {"optimizers": states} if len(states) > 1 else states[0]
        return {"step": model.step, **saved, STAMP: {"model": model.name, "step": model.step}}

    def load(self, state_dict: Mapping[str, Any], member: torch.optim.Optimizer | None = None) -> None:
        originals, participant, saved = self._originals, self._participant, dict(state_dict)
        members, stamp = originals.members if member is None else [member], saved.pop(STAMP, {})
        # An optimizer may use the key "step" for itself.
        custom = type(members[0]).state_dict
        own_key = custom is not torch.optim.Optimizer.state_dict and len(members) == 1 and "step" in custom(members[0])
        step = stamp.get("step") if own_key else saved.pop("step", stamp.get("step"))
        if len(members) > 1 and "optimizers" not in saved:
            raise InvalidArgument("the state dict belongs to a single optimizer", "load it into that optimizer")
        state, moves = saved.get("state", {}), internals.in_accelerate_prepare()
        starts = participant.fresh and not moves
        if self._on_servers is not None and not participant.settings.grouped and not state:
            step = None  # Such a state dict holds only the learning rate.
        if starts and step and self._on_servers is not None and not state and participant.has_moments:
            raise FailedPrecondition(
                f"the checkpoint of step {step} is newer than model {participant.model.name!r}, but lacks the moments",
                "use another checkpoint, restore the servers with `paramserver model load`, or load only the weights",
            )
        if self._on_servers is not None:
            self._on_servers.forget()  # A distributed checkpoint is loaded into the downloaded tensors.
        if not (moves or starts) and not self._accept(step, stamp, state):
            return
        for one, own in zip(members, saved["optimizers"] if len(members) > 1 else [saved], strict=True):
            load_exactly(one, own)
        try:
            if starts:
                self._start(step, originals.state)
            elif self._on_servers is not None and participant.started and (state or step is None) and not moves:
                originals.check(participant.model.step)
        finally:
            if self._on_servers is not None:
                originals.state = self._on_servers

    def _accept(self, step: int | None, stamp: Mapping[str, Any], state: Any) -> bool:
        """Check a checkpoint against a trained model. Return False if the servers' later state replaces it."""
        participant = self._participant
        if participant.started and (self._on_servers is None or step is None):
            return True
        if step is None and self._on_servers is not None:
            step = _updates(state) if state else participant.model.step
        # PyTorch's distributed checkpoints drop the stamp, so only the checks of `RunIdentity` apply to them.
        own = stamp.get("model") == participant.model.name or internals.in_distributed_checkpoint()
        return participant.accept_checkpoint(step or 0, own=own)

    def _start(self, step: int | None, state: Mapping[Any, Any]) -> None:
        used = was_used(state)
        if step is None:
            # On the workers, released scripts load a state and then count their steps from 0.
            step = 0 if self._on_servers is None else _updates(state)
            if used and not step:
                log.warning(
                    "model %r starts with the loaded optimizer state, but at step 0; to continue at step N, call "
                    "optimizer.load_state_dict(state_dict | {'step': N}) on the DistributedOptimizer",
                    self._participant.model.name,
                )
        if step or self._participant.model.step or (used and self._on_servers is not None):
            self._participant.start_from(step or self._participant.model.step, dict(state))


def _updates(state: Mapping[Any, Any]) -> int:
    return max((updates_in(entry) for entry in state.values() if isinstance(entry, Mapping)), default=0)
