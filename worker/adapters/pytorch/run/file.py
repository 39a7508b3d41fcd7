"""Writes the newest version of a run as one file that `torch.load` reads without this package."""

from __future__ import annotations

from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import torch

from paramserver.worker.adapters.pytorch.common.process_group import TorchGroup
from paramserver.worker.adapters.pytorch.resume.objects import State
from paramserver.worker.adapters.pytorch.run.restore import StoredState
from paramserver.worker.adapters.pytorch.run.state import RANDOM
from paramserver.worker.api.client import Client
from paramserver.worker.checkpoint.files import replacing
from paramserver.worker.checkpoint.save import Saved
from paramserver.worker.errors import CheckpointError, Gone, InvalidArgument
from paramserver.worker.publish.connection import calls_of, connection_of, hold
from paramserver.worker.publish.runs.reader import RunReader
from paramserver.worker.transport.retry import TIMEOUT_S_MAX


def save(client: Client, name: str, path: Path, *, step: int | None, weights_only: bool, timeout: float) -> Saved:
    """Write the file atomically. It has rank 0's state, with complete tensors, and every rank's random state."""
    calls, to = calls_of(client), connection_of(client)

    def call(work: Coroutine[Any, Any, Any]) -> Any:
        return calls.result(calls.start(work, timeout, f"reading run {name!r}"))

    version = call(to.catalogue.published(name, (0, 0), 0)).published[-1]
    if step not in (None, version.version):
        raise Gone(f"run {name!r} keeps only its newest version, {version.version}", "omit --step")
    holding = calls.start(hold(to, version.weights), TIMEOUT_S_MAX, "holding the version")
    try:
        reader = call(RunReader.open(to, version.weights, version.digest))
        manifest = reader.manifest

        def read(rank: int, names: list[str]) -> dict[str, Any]:
            stored = StoredState(reader, call, rank)
            states = stored.read({one: stored.plan(one, {}, None) for one in names}, TorchGroup(None), relay=False)
            return {key: _without_frozen(state) for key, state in states.items()}

        if not weights_only:
            contents = read(0, [one for one in manifest.objects[0] if not one.startswith(".")])
            contents |= {"step": manifest.step, "epoch": manifest.position["epoch"]}
            contents["random"] = [_plain(read(rank, [RANDOM])[RANDOM]) for rank in range(len(manifest.objects))]
        elif manifest.weights is None:
            raise InvalidArgument(f"run {name!r} has no module", "omit --weights-only")
        else:
            contents = read(0, [manifest.weights])[manifest.weights]
    finally:
        holding._job.end()
    try:
        with replacing(path) as temporary, temporary.open("wb") as file:
            torch.save(contents, file)
    except (OSError, RuntimeError) as error:
        raise CheckpointError(f"{str(path)!r} could not be written: {error}", "nothing was changed") from None
    return Saved(step=manifest.step, path=str(path), size=path.stat().st_size)


def _without_frozen(state: State) -> Any:
    frozen = state.facts.get("unchanged") if isinstance(state.facts, dict) else None
    return {name: one for name, one in state.values.items() if name not in frozen} if frozen else state.values


def _plain(state: dict[str, Any]) -> dict[str, Any]:
    """Replace the NumPy arrays in a random state, because `torch.load` rejects them by default."""
    version, words, gauss = state["python"]
    state["numpy"]["state"]["key"] = state["numpy"]["state"]["key"].tolist()
    return state | {"python": (version, tuple(words.tolist()), gauss)}
