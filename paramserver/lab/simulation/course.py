"""Tracks the expected weights and the training progress of one generation of the simulated model.

Loading a checkpoint starts a new *generation*, which continues the run that the checkpoint came from. A `Course` holds
three things for its generation:

- The reference run, which computes the expected weights without servers.
- The learning rate changes that the metadata group (group 0) has finalized.
- The time at which each step was first seen to finish.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping

from paramserver.consensus.simulation.cluster import Cluster
from paramserver.consensus.simulation.errors import Violated
from paramserver.lab.simulation.reference import Training
from paramserver.server.catalogue.state import ModelRecord, RateChange, RateStage


class Course:
    def __init__(self, cluster: Cluster, model: ModelRecord, training: Training) -> None:
        self.cluster = cluster
        self.model = model.model
        self.training = training
        self.blocks = {one.group: one.numbers for one in model.shards}
        """The blocks of each data group."""
        self.goal: int | None = None
        """The step at which the ranks stop, or None for no limit."""
        self.first = model.loaded.step if model.loaded is not None else 0
        self.steps = self.first
        """The highest number of finished steps that any rank has seen."""
        self._seen_at_us: list[int] = [0] * (self.first + 1)
        """Item n is the time at which a rank first saw n finished steps."""
        self._settled = {one.number: one for one in model.rates if one.stage is RateStage.DONE}
        training.rate_at = self.rate_at

    @property
    def settled(self) -> Mapping[int, RateChange]:
        """Changes of the learning rate whose step is final, by number."""
        return self._settled

    def decided(self, model: ModelRecord) -> None:
        """Record and check the learning rate changes in `model`, which comes from one replica of the metadata group."""
        for change in model.rates:
            if change.stage is RateStage.HOLDING:
                continue
            known = self._settled.get(change.number)
            if known is None:
                if change.step < self.training.computed:
                    raise Violated(f"{change} was finalized after its step had been applied")
                self._settled[change.number] = change
            elif (known.step, known.learning_rate) != (change.step, change.learning_rate):
                raise Violated(f"one replica of group 0 finalized {known}, but another finalized {change}")

    def rate_at(self, step: int) -> float | None:
        """Return the learning rate of the latest finalized change at or before `step`, or None if there is none."""
        begun = [change for change in self._settled.values() if change.step <= step]
        return max(begun, key=lambda one: (one.step, one.number)).learning_rate if begun else None

    def step_done(self, rank: int, step: int) -> None:
        self.steps = max(self.steps, step)
        while len(self._seen_at_us) <= self.steps:
            self._seen_at_us.append(self.cluster.scheduler.now_us)
        self.cluster.trace.add(f"rank {rank}", f"has version {step} of everything")

    def steps_seen(self, at_us: int) -> int:
        """Return the number of finished steps that the ranks had seen by `at_us`."""
        return max(bisect_right(self._seen_at_us, at_us) - 1, self.first)
