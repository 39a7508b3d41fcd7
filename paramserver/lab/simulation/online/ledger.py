"""Records what the clients have sent and seen, and checks each read against that.

A *fact* is one change of one key in a table or tensor: a counted event, a written row or a deleted row. No key has two
facts. A read therefore shows a set of facts, and a history is linearizable if each read shows all facts that were
known when it began, and no fact that was never sent.

A general linearizability checker would need an exponential search, and could not name a lost event. With counters that
many events share, a lost event and a doubled one would cancel out.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from paramserver.consensus.simulation.errors import Violated
from paramserver.lab.simulation.online.counter import KEYS, ROWS_TO_DELETE, ROWS_TO_WRITE, SUMS
from paramserver.lab.simulation.online.rates import Rates, Setting

ROUNDING_S = 0.002
"""Servers measure an age in whole milliseconds."""

Changes = Mapping[str, np.ndarray]
"""The result of a read, as `counter.changes_in` returns it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Read:
    reader: str
    changes: Changes
    began_s: float
    ended_s: float
    age_ms: float = math.inf
    """The age that the result states. It is 0 for a linearizable read, and infinite if the read promises nothing."""


@dataclass(frozen=True, slots=True)
class Moment:
    """What a checkpoint or a backup must contain, because it was certain before the command began."""

    known: dict[str, np.ndarray]
    rate_limits: dict[Setting, float]


@dataclass
class _Offer:
    """The rates that the pushes of one event may have had."""

    declared: dict[str, set[float]] = field(default_factory=lambda: defaultdict(set))
    factors: set[float] = field(default_factory=set)


class Ledger:
    """`reads_prove` states whether a fact is known once any read has shown it.

    That holds in asynchronous training. A synchronous lookup returns the lowest version of the parts, so it promises
    only the acknowledged steps.
    """

    def __init__(self, *, reads_prove: bool) -> None:
        self.rates = Rates()
        self.checked = 0
        self.edited: set[int] = set()
        self._reads_prove = reads_prove
        self._offers: dict[int, _Offer] = defaultdict(_Offer)
        self._known_s: dict[str, np.ndarray] = defaultdict(lambda: np.full(len(KEYS), math.inf))
        """When a client first knew of each fact."""
        self._values: dict[str, np.ndarray] = {}
        """The value of each fact that a read has shown."""
        self._shown: dict[tuple[str, str], np.ndarray] = {}
        """The facts that each reader has seen."""

    # --- writes

    def offer(self, events: Iterable[int], declared: Mapping[str, float], step: int) -> None:
        """Note that a push of the events begins, by a worker whose model declares these rates."""
        for event in events:
            self._offers[event].factors |= self.rates.factors(step)
            for name, rate in declared.items():
                self._offers[event].declared[name].add(rate)

    def acknowledge(self, keys: Sequence[int], names: Iterable[str], now_s: float) -> None:
        for name in names:
            np.minimum.at(self._known_s[name], np.array(keys, np.int64), now_s)

    def begin_setting(self, factor: float) -> Setting:
        """Note the start of a call that sets the rates. It may also affect the pushes that are in flight."""
        for event, offer in self._offers.items():
            if any(self._known_s[name][event] == math.inf for name in offer.declared):
                offer.factors.add(factor)
        return self.rates.begin(factor)

    # --- copies

    def moment(self) -> Moment:
        return Moment({name: times < math.inf for name, times in self._known_s.items()}, self.rates.limits())

    def restored(self, moment: Moment) -> Ledger:
        """Return the ledger of a model that is restored from a copy that began at `moment`."""
        ledger = Ledger(reads_prove=self._reads_prove)
        ledger.rates, ledger.edited = self.rates.restored(moment.rate_limits), set(self.edited)
        for event, offer in self._offers.items():
            ledger._offers[event].factors |= offer.factors
            for name, rates in offer.declared.items():
                ledger._offers[event].declared[name] |= rates
        for name, known in moment.known.items():
            ledger._known_s[name][known] = -math.inf
        return ledger

    # --- reads

    def check(self, read: Read) -> None:
        """Raise `Violated` unless the read is right, and record what it has shown."""
        for name, changes in read.changes.items():
            shown = np.count_nonzero(changes, axis=1) > 0
            self._check_order(read, name, shown)
            self._check_values(read, name, shown)
            self._check_age(read, name, shown)
            if self._reads_prove:
                self.acknowledge(np.flatnonzero(shown).tolist(), [name], read.ended_s)
        self.checked += 1

    def _check_order(self, read: Read, name: str, shown: np.ndarray) -> None:
        before = self._shown.get((read.reader, name), shown)
        if lost := np.flatnonzero(before & ~shown).tolist():
            raise Violated(f"a read goes back: {read.reader} no longer sees {_fact(name, lost[-1])}")
        self._shown[read.reader, name] = shown

    def _check_values(self, read: Read, name: str, shown: np.ndarray) -> None:
        changes = read.changes[name]
        values = self._values.setdefault(name, np.zeros_like(changes))
        for key in np.flatnonzero(shown & (changes != values).any(axis=1)).tolist():
            allowed, found = self._allowed(name, key), changes[key].tolist()
            seen = f"{read.reader} sees {found} for {_fact(name, key)}"
            if not allowed:
                raise Violated(f"a read shows what was never sent: {seen}")
            if values[key].any() or len(set(found)) > 1 or not _is_one_push(found[0]):
                raise Violated(f"an event counts more than once: {seen}, and one push gives {sorted(allowed)}")
            if found[0] not in allowed:
                raise Violated(f"rates: a push gets another rate than reported: {seen}, not {sorted(allowed)}")
            values[key] = changes[key]

    def _allowed(self, name: str, key: int) -> set[float]:
        if key in self.edited and name == SUMS:
            return {-1.0 if key in ROWS_TO_DELETE else 1.0}
        offer = self._offers.get(key, _Offer())
        return {rate * factor for rate in offer.declared[name] for factor in offer.factors}

    def _check_age(self, read: Read, name: str, shown: np.ndarray) -> None:
        due_s = read.began_s - (read.age_ms / 1000 + ROUNDING_S if read.age_ms else 0)
        known_s = self._known_s[name]
        if missing := np.flatnonzero((known_s < due_s) & ~shown).tolist():
            key = min(missing, key=lambda one: known_s[one])
            since = "before the copy began" if known_s[key] == -math.inf else f"at {known_s[key]:.3f} s"
            raise Violated(
                f"a read lacks an acknowledged update: {read.reader} began at {read.began_s:.3f} s, and got an age of "
                f"{read.age_ms:g} ms without {_fact(name, key)}, which was known {since}"
            )


def _is_one_push(value: float) -> bool:
    """Return whether the magnitude of the value is a power of four."""
    return math.isfinite(value) and math.log2(abs(value)) % 2 == 0


def _fact(name: str, key: int) -> str:
    if key in ROWS_TO_DELETE:
        return f"the deletion of row {key}"
    return f"the writing of row {key}" if key in ROWS_TO_WRITE else f"event {key} in {name}"
