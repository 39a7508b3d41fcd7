"""Schedules the exchanges of one worker in a DiLoCo run (E11 one-schedule).

The network's tensors are split into fragments, and each fragment is exchanged once per round. Exchanges are due at
fixed global steps. For example, with sync_every=100 and two fragments, fragment 0 is due at steps 50, 150 and 250, and
fragment 1 at steps 100, 200 and 300.

When a worker joins or misses a round, it derives its global step from the rounds that the servers report. All workers
therefore exchange the same fragment next, no matter when they started. The replica is the worker's local copy of the
network.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, cast

import numpy as np

from paramserver.common.checksum import digest
from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument
from paramserver.model.fragments import fragment_name
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.worker.adapters.local_steps import opening
from paramserver.worker.adapters.local_steps.fragment import EXCHANGE_S_MAX, Fragment
from paramserver.worker.adapters.local_steps.replica import Divisible, LocalModel, TensorRole
from paramserver.worker.adapters.local_steps.settings import DiLoCoSettings
from paramserver.worker.adapters.local_steps.shared_fragment import SharedFragment
from paramserver.worker.adapters.run_identity import RunIdentity
from paramserver.worker.adapters.shares.connections import Connections
from paramserver.worker.adapters.shares.initial import with_values
from paramserver.worker.adapters.shares.share import Share
from paramserver.worker.api.arguments import given_fields
from paramserver.worker.api.client.client import Client, connect
from paramserver.worker.api.model.model import Model
from paramserver.worker.group import WorkerGroup
from paramserver.worker.types.spec import USUAL_GRACE_MS, rounds
from paramserver.worker.types.tensors import Array

PATIENCE_S = 5.0
"""How long a worker waits for an exchange beyond the round's grace period before it resumes local steps."""

log = logging.getLogger("paramserver.diloco")

_joined: weakref.WeakKeyDictionary[object, str] = weakref.WeakKeyDictionary()
"""The name of the run that each network joined most recently."""


class CountsProcesses(Exception):
    """Raised when the run was created from DDP modules by an older release.

    In such a run, `min_workers` counts individual processes instead of process groups.
    """


class DiLoCoRun:
    def __init__(
        self,
        settings: DiLoCoSettings,
        servers: str | Sequence[str] | Client | None,
        replica: LocalModel,
        group: WorkerGroup,
        *,
        before_exchange: Callable[[], None],
        after_reset: Callable[[], None],
        network: object,
        hyperparameters: Mapping[str, object],
        may_count_processes: bool = False,
    ) -> None:
        """Open the run, join it, and set the replica to the run's weights.

        Args:
            before_exchange: Raises if the replica can no longer be exchanged.
            after_reset: Discards the state of the inner optimizer.
            network: The user's module or model.
            hyperparameters: The hyperparameters of the local steps, which identify the run.
            may_count_processes: Whether release 0.1.0 may have created the run from this group. In such a run,
                `min_workers` counts the processes of a DDP group, and the constructor raises `CountsProcesses`.
        """
        self._settings, self._replica, self._group = settings, replica, group
        self._before_exchange, self._after_reset = before_exchange, after_reset
        self._fragments: list[Fragment] = []
        self._until: int | None = None
        self._may_count_processes = may_count_processes and settings.min_workers > 1
        self.models: list[Model] = []
        """The model of each fragment. Only the group's first process has them."""
        self.global_step = 0
        self.exchanges = 0
        """The number of exchanges that this worker has started."""
        self.position_is_known = _joined.get(network) == settings.name
        """Whether the training script knows how far the run has progressed. This is true once the script has read the
        current round, has set a final round, or has rejoined with the same network.
        """
        self._identity: RunIdentity | None = None
        self._checked = False
        with contextlib.ExitStack() as self._closing:
            group.decide(lambda: self._connect(servers))
            self._connections = Connections(group, self._client if group.leads else servers)
            self._closing.callback(self._connections.close)
            self._open()
            initial = self._weights_digest()
            self._catch_up(self._fragments)
            current = initial == self._weights_digest()
            group.decide(lambda: self._identify(hyperparameters, initial, current))
            self._closing = self._closing.pop_all()
        _joined[network] = settings.name

    # --- opening

    def _connect(self, servers: str | Sequence[str] | Client | None) -> None:
        if not isinstance(servers, Client):
            servers = self._closing.enter_context(connect(servers, **given_fields(timeout=self._settings.timeout)))
        self._client = servers
        self._existing: list[ModelSpec] = opening.existing_fragments(servers, self._settings.name)

    def _open(self) -> None:
        settings, group, entries = self._settings, self._group, self._replica.entries
        known = group.decide(self._match)
        if known and self._may_count_processes and any(map(str.__ne__, known, known.values(), strict=False)):
            raise CountsProcesses
        new = [] if known else opening.new_fragments(entries, settings.fragments)
        names = known or {tensor.name: tensor.name for tensors in new for tensor in tensors}
        exchanged = set(names.values())
        frozen = [name for name, entry in entries.items() if entry.role is TensorRole.FROZEN and name not in exchanged]
        mark = opening.frozen_mark(self._replica, frozen)
        for index in range(settings.fragments):
            tensors = opening.with_mark(new[index], "" if index else mark) if new else None
            open_model = functools.partial(self._open_model, index, tensors, mark, frozen)
            if group.size > 1:
                self._fragments.append(self._open_shared(open_model, names, new=bool(new)))
            else:
                initial = {
                    one.name: self._replica.read(one.name).astype(np.float32, copy=False) for one in tensors or ()
                }
                parameters, buffers = _named(open_model(initial or None), names)
                self._fragments.append(Fragment(self._replica, self.models[index], parameters, buffers))
        local = [
            name for name, entry in entries.items() if entry.role is TensorRole.BUFFER and name not in self.exchanged
        ]
        if local and group.leads:
            message = "the run %r was created without the buffers %s, so they stay local and are not saved with it"
            log.warning(message, settings.name, listed(local, ", "))

    def _open_shared(self, open_model: Callable[[Any], Any], names: Mapping[str, str], *, new: bool) -> Fragment:
        replica, connections, settings = cast(Divisible, self._replica), self._connections, self._settings

        def values(share: Share) -> Array:
            flat, parts = share.new(), replica.parts(share, {name: name for name in share.places})
            for name, part in share.split(flat).items():
                part[:] = parts.read(name)
            return flat

        roles = with_values(connections, lambda sent: open_model(sent if new else None), values, settings.timeout)
        model = self.models[-1] if self._group.leads else None
        fragment = SharedFragment(connections, settings, replica, model, *_named(roles, names))
        self._closing.callback(fragment.close)
        return fragment

    def _weights_digest(self) -> bytes:
        """Return a digest that identifies the replica's current weights.

        It covers only the three smallest matrices of the first fragment, because a process group can gather those
        cheaply.
        """
        shapes = {name: self._replica.entries[name].shape for name in self._fragments[0].parameters.values()}
        names = sorted(shapes, key=lambda name: (len(shapes[name]) < 2, np.prod(shapes[name])))
        return digest([self._replica.fingerprint(name) for name in names[:3]])

    def _identify(self, hyperparameters: Mapping[str, object], initial: bytes, current: bool) -> None:
        first, timeout = self._fragments[0], self._settings.timeout
        self._identity = RunIdentity(
            self._client, self.models[0], hyperparameters, initial, lambda: current, timeout, lambda: first.round
        )

    def _check_run(self, check: Callable[[RunIdentity], None]) -> None:
        self._group.decide(lambda: None if self._identity is None else check(self._identity))

    def _match(self) -> dict[str, str] | None:
        """Map the run's tensor names to the replica's names, or return None if no matching run exists."""
        settings, there = self._settings, len(self._existing)
        names = opening.local_names(self._existing, self._replica.entries) if there else None
        if names and there != settings.fragments:
            raise InvalidArgument(
                f"fragments {settings.fragments}: the run {settings.name!r} has {there}",
                f"pass fragments={there} to continue it, or another name to begin a new one",
            )
        return names

    def _open_model(
        self, index: int, new: Sequence[TensorSpec] | None, mark: str, frozen: Sequence[str], initial: Any
    ) -> list[list[str]]:
        """Open one fragment's model, and return the names of its parameters and the names of its buffers."""
        settings = self._settings
        name = settings.name if settings.fragments == 1 else fragment_name(settings.name, index)
        if settings.fragments > 1:
            self._client._creator.declare_internal(name)
        if not index and new is None:
            opening.check_frozen(settings.name, self._existing[0], mark, frozen)
        with opening.explaining_frozen(settings.name, mark, frozen):
            model = opening.open_model(
                self._client,
                name,
                self._existing[index].tensors if new is None else new,
                settings.outer,
                initial,
                mode=rounds(min_workers=settings.min_workers, grace=settings.grace),
                codec=settings.codec,
                timeout=settings.timeout,
                **settings.options,
            )
        self.models.append(self._closing.enter_context(model))
        return [[one.name for one in model.spec.tensors if one.buffer is buffer] for buffer in (False, True)]

    @property
    def exchanged(self) -> set[str]:
        """The names, in the replica, of all tensors that the run exchanges."""
        return {name for one in self._fragments for name in (*one.parameters.values(), *one.buffers.values())}

    # --- the schedule

    @property
    def round(self) -> int:
        return min(fragment.round for fragment in self._fragments)

    def stop_at(self, rounds: int) -> None:
        """Stop contributing once `rounds` rounds are complete, because no other worker would join a later round."""
        if self.round >= rounds:
            self._check_run(RunIdentity.check_finished)
        self._until, self.position_is_known = rounds, True
        if self.round >= rounds and self._group.leads:
            log.warning(
                "nothing to train: run %r is at round %d of %d already. To continue, ask for more rounds; to start "
                "over, use another name",
                self._settings.name,
                self.round,
                rounds,
            )

    def steps(self, rounds: int) -> Iterator[int]:
        self.stop_at(rounds)

        def counting() -> Iterator[int]:
            try:
                yield from itertools.takewhile(lambda _: self.round < rounds, itertools.count())
            finally:
                self._until = None  # the script may continue to train after this loop

        return counting()

    def _turn(self, fragment: Fragment) -> int:
        return fragment.round * len(self._fragments) + self._fragments.index(fragment)

    def _due(self, fragment: Fragment) -> int:
        """Return the global step at which the fragment's current or next exchange is due."""
        return self._settings.slot(self._turn(fragment))

    @property
    def acts_next(self) -> bool:
        """Whether the next call to `stepped` may read or write the replica."""
        return any(one.sent_steps or self.global_step + 1 >= self._due(one) for one in self._fragments)

    def stepped(self) -> None:
        """Count a local step, and make the exchanges that are due."""
        settings = self._settings
        if not self._checked:
            self._check_run(lambda run: None if self.position_is_known else run.check_unaware())
            self._checked = True
        self.global_step += 1
        for fragment in self._fragments:
            fragment.steps += 1
            fragment.age += 1
        for fragment in self._fragments:
            if fragment.sent_steps:
                # The fragment's next exchange is due, so the exchange in flight must finish first.
                if fragment.age >= settings.sync_every:
                    self._wait(fragment, realign=False)
                elif fragment.overdue:
                    self._finish(fragment, 0.0)
                elif fragment.age >= settings.delay:
                    self._be_patient(fragment)
            wanted = self._until is None or fragment.round < self._until
            if wanted and fragment.steps and not fragment.sent_steps and self.global_step >= self._due(fragment):
                self._before_exchange()
                fragment.send(settings.weight)
                self.exchanges += 1
                if not settings.delay:
                    self._be_patient(fragment)

    def _be_patient(self, fragment: Fragment, *, realign: bool = True) -> None:
        """Wait for the exchange. If it takes longer than the grace period plus `PATIENCE_S`, mark it as overdue.

        The time in which its round waits for a live worker does not count.
        """
        grace, waits = self._settings.grace, fragment.live_waits()
        seconds = min((USUAL_GRACE_MS / 1000 if grace is None else grace) + PATIENCE_S, EXCHANGE_S_MAX)
        while (why := self._finish(fragment, seconds, realign=realign)) is not None:
            before, waits = waits, fragment.live_waits()
            if waits == before:
                break
        if why is None:
            return
        fragment.overdue = True
        if self._group.leads:
            one = f" (this group of {self._group.size} processes counts as one worker)" * (self._group.size > 1)
            log.warning("%s: the exchange is taking long%s: %s", fragment.model.name, one, why)

    def _wait(self, fragment: Fragment, *, realign: bool = True) -> None:
        while fragment.sent_steps:
            self._be_patient(fragment, realign=realign)

    def _finish(self, fragment: Fragment, seconds: float, *, realign: bool = True) -> str | None:
        """Wait up to `seconds` for the exchange and apply its result. On a timeout, return the reason for the delay."""
        settings, sent_steps, due = self._settings, fragment.sent_steps, self._due(fragment)
        found = fragment.outcome(seconds)
        if "why" in found:
            return str(found["why"])
        if found["excluded"]:
            self._excluded(fragment)
        elif found["counted"]:
            fragment.apply("unsent" if fragment.overdue else settings.alpha)
            if self._identity is not None:
                self._identity.stepped()
            if fragment.overdue and realign:
                # The other workers start counting their local steps at the end of this round. This worker kept stepping
                # while the exchange was overdue, so reset its global step to match theirs.
                self.global_step = due
        else:
            self._late(fragment, sent_steps)
        return None

    def _late(self, fragment: Fragment, sent_steps: int) -> None:
        carry = self._settings.late == "carry"
        if self._group.leads:
            log.warning(
                "%s: %d local steps came too late for their round, and are %s. If this continues, this worker is "
                "slower than the others: give it a smaller sync_every",
                fragment.model.name,
                sent_steps,
                "taken into the next one" if carry else "forgotten",
            )
        fragment.steps += sent_steps * carry
        fragment.apply("all" if carry else "unsent")
        others = [one for one in self._fragments if one is not fragment and not one.sent_steps]
        self._catch_up(others, keep=lambda missed: carry or not missed)

    def _catch_up(self, fragments: Sequence[Fragment], keep: Callable[[bool], bool] = lambda _: False) -> None:
        """Fetch the newest weights of these fragments, and move `global_step` to the run's position in the schedule.

        `keep(missed)` returns whether to keep a fragment's local changes, given whether the fragment missed a round.
        """
        for fragment in fragments:
            before = fragment.round
            fragment.fetch(self._settings.timeout)
            kept = keep(fragment.round != before)
            fragment.apply("all" if kept else 0.0)
            fragment.steps *= kept
        next_turn = min(self._turn(one) + bool(one.sent_steps) for one in self._fragments)
        self.global_step = self._settings.slot(next_turn - 1)

    # --- values that are not finite

    def _excluded(self, fragment: Fragment) -> None:
        fragment.apply()
        fragment.raise_if_rejected()
        self.reset()
        if self._group.leads:
            log.warning("%s: this worker continues from the run's weights", self._settings.name)

    def reset(self) -> None:
        """Discard the local steps and the state of the inner optimizer."""
        for fragment in self._fragments:
            while fragment.sent_steps:
                fragment.outcome(PATIENCE_S)
        self._catch_up(self._fragments)
        self._after_reset()

    # --- shutdown

    def drain(self) -> None:
        """Wait for the exchanges in flight. Give up on an overdue one if its round has too few workers left."""
        for fragment in self._fragments:
            while fragment.sent_steps:
                if fragment.overdue and fragment.is_deserted():
                    if self._group.leads:
                        message = "%s: the other workers have left, so no round includes the last %d local steps"
                        log.warning(message, fragment.model.name, fragment.sent_steps)
                    break
                self._be_patient(fragment)

    def close(self) -> None:
        self._closing.close()


def _named(roles: list[list[str]], names: Mapping[str, str]) -> list[dict[str, str]]:
    """Map server names to replica names, once for the parameters and once for the buffers."""
    return [{stored: names[stored] for stored in role} for role in roles]
