"""Detects that this replica's state is corrupt, and stops the replica from serving (D1 compared-digests).

The monitor combines two checks. `digests.py` compares digests between replicas, and `scrubbing.py` periodically
verifies blocks in memory.

A replica that fails either check stops serving at once, and asks its group to rebuild it. It serves again after a
snapshot from another replica has replaced its state. That new state is compared too. While replicas differ and no
digest has a majority, the group accepts no writes.

When a replica differs from the majority, the leader sends it a message called a verdict. The verdict contains only the
majority's digest, and the replica compares that digest with its own. Late or repeated verdicts are therefore harmless.
If a verdict is lost in a change of leader, the next difference produces another.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from operator import attrgetter
from typing import Protocol

from paramserver.consensus.core.interface import ReplicaId
from paramserver.consensus.runtime import GroupHandle
from paramserver.consensus.runtime.interface import WorkerThreads
from paramserver.server.shard.effects import Effects
from paramserver.server.shard.integrity.digests import DigestExchange, DigestVerdict, Key, decode_verdict
from paramserver.server.shard.integrity.idle_hashing import IdleHashing
from paramserver.server.shard.integrity.scrubbing import Finding, Scrubber
from paramserver.server.shard.machine.hashing import Coverage
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import Result, Updated
from paramserver.server.shard.options import LeaderOptions
from paramserver.server.shard.reads.blocks import ShardReads

_COVERAGE = attrgetter("coverage")
NOTES_A_TICK = 4
"""A follower normally attaches its digests, as a "note", to a response to the leader. On each tick, it sends the
remaining digests as separate messages. This is the maximum number of such messages per tick.
"""


class MonitorHost(Protocol):
    """The part of `ShardLeader` that the monitor uses."""

    effects: Effects
    options: LeaderOptions
    reads: ShardReads

    def handle(self) -> GroupHandle: ...

    def count(self, name: str) -> None: ...

    def alarm(self, message: str) -> None: ...

    def suspend_on_divergence(self) -> None: ...


class DivergenceMonitor:
    """Checks the state of one replica. `host` is the replica's `ShardLeader`."""

    def __init__(self, host: MonitorHost, machine: ShardMachine, replica: ReplicaId, threads: WorkerThreads) -> None:
        self._host = host
        self._machine = machine
        self._replica = replica
        self.distrusted = ""
        """The reason why this replica's state is considered corrupt, or "" while it is trusted."""
        self._stopped_for_doubt = False
        self._leading = False
        self._leader: ReplicaId = 0
        self._sound_from: dict[tuple[int, int], int] = {}
        """The version of each (model, block) in the last installed snapshot. A verdict about that version or an earlier
        one concerns the state that the snapshot replaced, so it is ignored.
        """
        self._digests = DigestExchange(
            lambda: machine.shards,
            host.alarm,
            host.count,
            host.options,
            replica=replica,
            voters=lambda: host.handle().voters,
            odd=self._found_odd,
        )
        self._scrubber = Scrubber(machine, threads, period_ms=host.options.scrub_period_ms, found=self._handle_findings)
        self._idle = IdleHashing(machine, threads, self._handle_idle_digest)

    @property
    def problem(self) -> str:
        """The reason why this replica must not accept writes, or ""."""
        if self.distrusted:
            return f"this replica is being rebuilt: {self.distrusted}"
        doubt = self._digests.doubt
        return f"replicas differ in {doubt}, and no majority has one value" if doubt else ""

    # --- events

    def leads(self, leader: ReplicaId) -> None:
        """Record the new leader (0 if unknown). This replica counts as the leader only once it is ready to serve."""
        self._leader = leader
        self._leading = leader == self._replica
        self._digests.forget()
        self._hold_while_in_doubt()

    def applied(self, results: Iterable[Result]) -> None:
        """Compare the versions that one log entry has produced. A later entry may already have deleted their model."""
        shards = self._machine.shards
        if updates := [one for one in results if isinstance(one, Updated) and one.model in shards]:
            if Coverage.WEIGHTS in map(_COVERAGE, updates):
                self._idle.updated(updates[0].model)
            self._digests.applied(updates, leading=self._leading)
            self._hold_while_in_doubt()

    def note(self) -> bytes:
        return self._digests.note()

    def noted(self, replica: ReplicaId, note: bytes) -> None:
        if self.distrusted:
            return
        if self._leading:
            self._digests.handle_note(replica, note)
            self._hold_while_in_doubt()
        elif replica == self._leader:
            verdict = decode_verdict(note)
            if verdict is not None:
                self._handle_verdict(verdict)
            else:
                self._digests.handle_question(note)

    def tick(self, now_ms: int) -> None:
        """Verify some blocks in memory, and send the digests that no response to the leader has carried yet."""
        if self.distrusted:
            return
        self._scrubber.tick(now_ms)
        self._idle.tick()
        if self._leading:
            for replica, question in self._digests.questions():
                self._tell(replica, question)
            self._hold_while_in_doubt()
        elif self._leader:
            for _ in range(NOTES_A_TICK):
                note = self._digests.note()
                if not note:
                    break
                self._tell(self._leader, note)

    def restored(self) -> None:
        """Report the digests of all blocks after a snapshot has replaced the state."""
        self._digests.forget()
        self._sound_from = {}
        for model, shard in self._machine.shards.items():
            for index, block in enumerate(shard.block_versions):
                self._sound_from[(model, shard.info.block_at(index))] = block.version
                digest = block.digest_of(block.version)
                if digest is not None and not self._leading:
                    self._digests.tell([(Key(model, shard.info.block_at(index), block.version), digest)])
        if self.distrusted:
            self.distrusted = ""
            self._host.count("replicas_rebuilt")

    def forget(self, model: int) -> None:
        """Discard all records of a deleted model."""
        self._digests.forget_model(model)
        self._sound_from = {at: version for at, version in self._sound_from.items() if at[0] != model}
        self._hold_while_in_doubt()

    # --- verdicts ---------------------------------------------------------------------------------------------------

    def _found_odd(self, replica: ReplicaId, verdict: DigestVerdict) -> None:
        """Deliver a verdict to a replica that differs from the majority.

        This runs on the leader. If the leader itself is the replica that differs, it handles the verdict directly.
        """
        if replica == self._replica:
            self._handle_verdict(verdict)
        else:
            self._tell(replica, verdict.encode())

    def _tell(self, replica: ReplicaId, content: bytes) -> None:
        self._host.effects.post(self._host.handle().report, replica, content)

    def _handle_verdict(self, verdict: DigestVerdict) -> None:
        """Compare this replica's own digest with the majority's."""
        shard = self._machine.shards.get(verdict.model)
        index = None if shard is None else shard.info.index_of(verdict.block)
        if shard is None or index is None:
            self._host.count("verdicts_unfounded")
            return
        block = shard.block_versions[index]
        sound_from = self._sound_from.get((verdict.model, verdict.block), -1)
        known = block.digest_of(verdict.version, verdict.coverage)
        if known == verdict.right or verdict.version > block.version or verdict.version <= sound_from:
            self._host.count("verdicts_unfounded")
            return
        equal_at = -1 if verdict.equal_at is None else verdict.equal_at
        since = self._host.reads.served_since(verdict.model, verdict.block, equal_at)
        self._doubt_oneself(f"a majority of the replicas has a different digest for {verdict.names()}; {since}")

    def _handle_idle_digest(self, key: Key, digest: bytes) -> None:
        if not self.distrusted:
            self._digests.computed(key, digest, leading=self._leading)
            self._hold_while_in_doubt()
            self._host.effects.flush()

    def _handle_findings(self, findings: list[Finding]) -> None:
        """Handle the results of a memory check.

        During the check, the replica may have been marked as corrupt or restored from a snapshot.
        """
        for finding in findings:
            self._host.count("blocks_scrubbed")
            model, block, version, _ = finding.key
            if finding.wrong:
                since = self._host.reads.served_since(model, block, version - 1)
                self._doubt_oneself(f"model {model} block {block} version {version}: {finding.wrong}; {since}")
            elif finding.digest is not None and not self._leading:
                self._digests.tell([(finding.key, finding.digest)])
        self._host.effects.flush()

    def _doubt_oneself(self, reason: str) -> None:
        """Stop leading and serving until this replica is rebuilt."""
        if self.distrusted:
            return
        self.distrusted = reason
        sent = "weights already sent to its workers may be wrong too; " if self._leading else ""
        self._host.alarm(f"the state of this replica is wrong: {reason}; {sent}it serves nothing until it is rebuilt")
        self._digests.forget()
        self._host.suspend_on_divergence()
        self._host.effects.post(self._host.handle().distrust, reason)

    def _hold_while_in_doubt(self) -> None:
        """Suspend writes and snapshots while replicas differ without a majority, and resume them afterwards."""
        doubt = bool(self._digests.doubt) and not self.distrusted
        if doubt and not self._stopped_for_doubt:
            self._host.suspend_on_divergence()
        if doubt is not self._stopped_for_doubt:
            self._host.effects.post(partial(self._host.handle().hold_snapshots, held=doubt))
        self._stopped_for_doubt = doubt
