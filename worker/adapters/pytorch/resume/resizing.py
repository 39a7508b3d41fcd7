"""Converts a loader's position for another number of ranks, another batch size or another data set."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from torch.utils.data import DistributedSampler

from paramserver.worker.adapters.pytorch.resume.loaders import LoaderState
from paramserver.worker.tracking import State

log = logging.getLogger("paramserver")


def change(loader: LoaderState, facts: Mapping[str, Any]) -> str | None:
    """Return how the loader's batches differ from those of the stored state, or None."""
    before = _setup(loader, facts)
    for key, what in (("batch", "samples per batch"), ("length", "batches per epoch")):
        if before[key] != loader.setup[key]:
            return f"{loader.name} has changed: it had {before[key]} {what}, but now has {loader.setup[key]}"
    return None


def skipping(loader: LoaderState, facts: Mapping[str, Any], ranks: int) -> str | None:
    """Return why this job would skip samples if it continued the pass that `ranks` ranks have stored, or None."""
    before, position = _setup(loader, facts) | {"ranks": ranks}, facts["pass"]["position"] if facts["pass"] else 0
    if position in (0, before["length"]) or _keeps_order(loader, before):
        return None
    return f"{loader.name} is within an epoch of {ranks} ranks, so other ranks may repeat some samples and skip others"


def _setup(loader: LoaderState, facts: Mapping[str, Any]) -> dict[str, Any]:
    """0.5.0 stored only the length."""
    return dict(facts.get("setup") or loader.setup | {"length": facts["length"]})


def resized(loader: LoaderState, state: State, ranks: int, rank: int) -> State:
    """Return the state in which this rank replays its pass up to the samples that `ranks` ranks have used."""
    facts = {"passes": state.facts["passes"], "shuffling": _portable(state.facts["shuffling"]), "pass": None}
    if stored := state.facts["pass"]:
        before, origin = _setup(loader, state.facts) | {"ranks": ranks}, stored["origin"]
        position = _position(stored["position"], before, loader.setup)
        random: dict[str, Any] = {key: origin.get(key, {}) if rank < ranks else {} for key in ("created", "first")}
        origin = {"epoch": origin["epoch"], "shuffling": _portable(origin.get("shuffling", {})), **random}
        facts["pass"] = {"position": position, "origin": origin, "state": None, "adapted": True}
        if not rank:
            risk = "" if _keeps_order(loader, before) else "; it may repeat some samples, and skips others"
            message = "%s was at batch %d of its epoch, and continues at the corresponding batch %d%s"
            log.warning(message, loader.name, stored["position"], position, risk)
    return State(state.values, facts | {"length": loader.length, "setup": loader.setup})


def _portable(sources: Mapping[str, Any]) -> dict[str, Any]:
    """Omit the index lists and state dicts, which describe the share of one rank."""
    numbers = {key: one for key, one in sources.get("attributes", {}).items() if type(one) in (int, float)}
    return {**sources, "attributes": numbers, "states": {}}


def _position(position: int, before: Mapping[str, Any], now: Mapping[str, Any]) -> int:
    """Round down, so that the job repeats a few samples instead of skipping any."""
    if before["batch"] and now["batch"]:
        sharded = before["length"] is None or before["length"] != now["length"] or before["batch"] != now["batch"]
        ranks = before["ranks"] if sharded else now["ranks"]
        position = position * before["batch"] * ranks // (now["batch"] * now["ranks"])
    elif before["length"] and now["length"] and before["length"] != now["length"]:
        position = position * (now["length"] - 1) // before["length"]
    return int(min(position, now["length"] or position))


def _keeps_order(loader: LoaderState, before: Mapping[str, Any]) -> bool:
    """Return whether the ranks take turns in one order over the same data, so that the used samples are its prefix."""
    both = before, loader.setup
    if not all(one["length"] and one["batch"] for one in both):
        return False
    steps = [one["batch"] * one["ranks"] for one in both]
    same_size = abs(before["length"] * steps[0] - loader.setup["length"] * steps[1]) < max(steps)
    in_turns = loader.accelerated or any(isinstance(one, DistributedSampler) for one in loader.sources.all)
    return bool(same_size and (in_turns or before["ranks"] == loader.setup["ranks"] == 1))
