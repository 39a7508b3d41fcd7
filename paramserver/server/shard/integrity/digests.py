"""Compares the replicas' state digests continuously, to find a replica that has diverged (D1 compared-digests).

A follower attaches a note to its responses to the leader. The note lists (model, block, version, digest) for the
updates that the follower applied. The leader compares all digests of a version, including its own. For most
versions, the CRC of the weights takes the digest's place (`machine/hashing.py`). The two are compared separately.

If a majority of the voters report the same digest, that digest counts as correct. A replica with a different digest is
called "odd". If digests differ and none has a majority, the version is "in doubt". The leader then sends its digest to
the voters that have not reported, and asks for theirs. For example, suppose that two of three voters report the digests
A and B. The version is then in doubt. If the third voter reports A, the replica that reported B is odd.

The leader sends an odd replica a verdict, which contains the correct digest. The receiver compares that digest with its
own. A verdict is therefore harmless if it arrives late, twice, or from a deposed leader.

Only a limited number of digests is kept. At the limit, the oldest entry that is not in doubt is dropped, and a counter
records the drop. A malformed note or verdict never raises an exception.

The formats are little-endian. A note is the bytes "D" and 1, followed by entries of u64 model, u32 block, u64 version
and a 16-byte digest. A verdict is the bytes "V" and 1, one such entry, and a u64. That number is 1 plus the last
version at which the receiver's digest matched, or 0 if it never matched. The top bit of the block number marks a CRC,
so that a server before 0.9.0 would ignore the entry as that of an unknown block.
"""

from __future__ import annotations

import struct
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from paramserver.common.checksum import DIGEST_BYTES
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import ReplicaId
from paramserver.consensus.core.quorum import majority
from paramserver.server.shard.machine.hashing import Coverage, crc_as_digest
from paramserver.server.shard.machine.results import Updated
from paramserver.server.shard.machine.state import BlockVersion, Shard
from paramserver.server.shard.options import LeaderOptions

_CRC_MARK = 1 << 31
_COVERAGES = tuple(Coverage)
_HEAD = b"D\x01"
_ENTRY = struct.Struct(f"<QIQ{DIGEST_BYTES}s")
_VERDICT_HEAD = b"V\x01"
_VERDICT = struct.Struct(f"<QIQ{DIGEST_BYTES}sQ")
QUESTIONS_MAX = 4
"""The maximum number of versions in doubt that the leader asks about at a time."""
ALARMS_MAX = 1024
"""The leader remembers each (replica, block) pair for which it has raised an alarm, so that it does not repeat the
alarm. This is the maximum number of remembered pairs. At this limit, alarms may repeat.
"""


class Key(NamedTuple):
    """Identifies one comparison."""

    model: int
    block: int
    version: int
    coverage: Coverage = Coverage.STATE

    def encoded(self) -> tuple[int, int, int]:
        return self.model, self.block + self.coverage * _CRC_MARK, self.version

    def settles(self, other: Key) -> bool:
        """Return whether agreement on this key makes `other` irrelevant. Equal weights do not imply an equal state."""
        covers = self.coverage is Coverage.STATE or other.coverage is Coverage.WEIGHTS
        return covers and (other.model, other.block) == (self.model, self.block) and other.version <= self.version


def _decoded_key(model: int, marked_block: int, version: int) -> Key:
    return Key(model, marked_block % _CRC_MARK, version, _COVERAGES[marked_block // _CRC_MARK])


@dataclass(frozen=True, slots=True)
class DigestVerdict:
    """Tells a replica that its digest of a block version differs from `right`, the digest of the majority.

    `equal_at` is the last version at which the receiver's digest matched, or None.
    """

    model: int
    block: int
    version: int
    right: bytes
    equal_at: int | None
    coverage: Coverage = Coverage.STATE

    def encode(self) -> bytes:
        equal = 0 if self.equal_at is None else self.equal_at + 1
        key = Key(self.model, self.block, self.version, self.coverage)
        return _VERDICT_HEAD + _VERDICT.pack(*key.encoded(), self.right, equal)

    def names(self) -> str:
        since = "never compared equal" if self.equal_at is None else f"equal last at version {self.equal_at}"
        return f"model {self.model} block {self.block} version {self.version}: {since}"


def decode_verdict(note: bytes) -> DigestVerdict | None:
    """Decode a verdict, or return None if the note is not a verdict."""
    body = note[len(_VERDICT_HEAD) :]
    if not note.startswith(_VERDICT_HEAD) or len(body) != _VERDICT.size:
        return None
    *encoded, right, equal = _VERDICT.unpack(body)
    model, block, version, coverage = _decoded_key(*encoded)
    return DigestVerdict(model, block, version, right, equal - 1 if equal else None, coverage)


class DigestExchange:
    """One replica's side of the comparison.

    `voters` returns the group's voters. While that list is empty, a difference only raises an alarm. The leader calls
    `odd` with each diverged replica and its verdict. That replica can be the leader itself. The calls repeat for as
    long as the digests differ.
    """

    def __init__(
        self,
        shards: Callable[[], Mapping[int, Shard]],
        alarm: Callable[[str], None],
        count: Callable[[str], None],
        options: LeaderOptions,
        *,
        replica: ReplicaId = 0,
        voters: Callable[[], Sequence[ReplicaId]] = lambda: (),
        odd: Callable[[ReplicaId, DigestVerdict], None] = lambda _replica, _verdict: None,
    ) -> None:
        self._shards = shards
        self._alarm = alarm
        self._count = count
        self._options = options
        self._replica = replica
        self._voters = voters
        self._odd = odd
        self._unsent: deque[bytes] = deque()
        self._seen: OrderedDict[Key, dict[ReplicaId, bytes]] = OrderedDict()
        """The digests of each version by replica, including this replica. An entry is removed once it is decided."""
        self._last_equal: dict[tuple[ReplicaId, int, int], int] = {}
        self._reported: set[tuple[ReplicaId, int, int]] = set()
        self._doubts: dict[Key, None] = {}
        self._odd_ones: dict[tuple[ReplicaId, int, int], DigestVerdict] = {}
        """The verdict for each (replica, model, block) that has diverged and has not matched since. The replica's later
        versions of that block are expected to differ too. Such a difference therefore does not put a version in doubt.
        """

    @property
    def doubt(self) -> str:
        """A description of a block version that is in doubt, or "" if there is none."""
        key = next(iter(self._doubts), None)
        return "" if key is None else f"model {key[0]} block {key[1]} version {key[2]}"

    # --- a follower's part ------------------------------------------------------------------------------------------

    def applied(self, results: Sequence[Updated], *, leading: bool) -> None:
        """Enter the versions that this replica has computed into the comparison."""
        digests = [
            (
                Key(one.model, one.block, one.version, one.coverage),
                one.digest if one.coverage is Coverage.STATE else crc_as_digest(one.crc),
            )
            for one in results
        ]
        if leading:
            self._own(digests)
        else:
            self.tell(digests)

    def computed(self, key: Key, digest: bytes, *, leading: bool) -> None:
        """Enter another digest of this replica into the comparison."""
        (self._own if leading else self.tell)([(key, digest)])

    def tell(self, digests: Iterable[tuple[Key, bytes]]) -> None:
        """Queue digests for the next notes to the leader."""
        for key, digest in digests:
            if len(self._unsent) >= self._options.digests_backlog:
                self._unsent.popleft()
                self._count("digests_dropped")
            self._unsent.append(_ENTRY.pack(*key.encoded(), digest))

    def handle_question(self, note: bytes) -> None:
        """Queue this replica's digests for the versions that the leader's note asks about."""
        for key, _ in self._entries(note):
            own = self._known(key)
            if own is not None:
                self.tell([(key, own)])

    def note(self) -> bytes:
        """Return the note to attach to the next response to the leader."""
        if not self._unsent:
            return b""
        room = (self._options.note_bytes_max - len(_HEAD)) // _ENTRY.size
        entries = [self._unsent.popleft() for _ in range(min(room, len(self._unsent)))]
        return _HEAD + b"".join(entries)

    # --- the leader's part ------------------------------------------------------------------------------------------

    def handle_note(self, replica: ReplicaId, note: bytes) -> None:
        voters = self._voters()
        for key, digest in self._entries(note):
            self._received(replica, key, digest, voters)

    def questions(self) -> list[tuple[ReplicaId, bytes]]:
        """Return a few (replica, note) pairs for the leader to send.

        The notes request the missing digests of versions in doubt, because a report may have been lost or the voters
        may have changed. They also repeat verdicts, which may have been lost too.
        """
        found: list[tuple[ReplicaId, bytes]] = []
        for key in tuple(self._doubts)[:QUESTIONS_MAX]:
            self._compare_digests(key, self._voters())
            seen = self._seen.get(key, {})
            if key in self._doubts and self._replica in seen:
                ask = _HEAD + _ENTRY.pack(*key.encoded(), seen[self._replica])
                found += [(voter, ask) for voter in self._voters() if voter not in seen]
        return found + [(who[0], verdict.encode()) for who, verdict in tuple(self._odd_ones.items())[:QUESTIONS_MAX]]

    def forget_model(self, model: int) -> None:
        """Discard all records of a deleted model."""
        for seen in [key for key in self._seen if key[0] == model]:
            del self._seen[seen]
        self._doubts = {key: None for key in self._doubts if key[0] != model}
        self._odd_ones = {who: verdict for who, verdict in self._odd_ones.items() if who[1] != model}
        self._last_equal = {who: version for who, version in self._last_equal.items() if who[1] != model}
        self._reported = {who for who in self._reported if who[1] != model}

    def forget(self) -> None:
        """Discard all collected and unsent digests, after leadership changed or the state was replaced."""
        self._unsent.clear()
        self._seen.clear()
        self._doubts.clear()
        self._odd_ones.clear()

    def _entries(self, note: bytes) -> list[tuple[Key, bytes]]:
        body = note[len(_HEAD) :]
        if note and (not note.startswith(_HEAD) or len(body) % _ENTRY.size):
            self._count("notes_malformed")
            return []
        return [(_decoded_key(*encoded), digest) for *encoded, digest in _ENTRY.iter_unpack(body)]

    def _block_version(self, key: Key) -> BlockVersion | None:
        shard = self._shards().get(key.model)
        index = None if shard is None else shard.info.index_of(key.block)
        return None if shard is None or index is None else shard.block_versions[index]

    def _known(self, key: Key) -> bytes | None:
        """Return this replica's digest of a version, or None if that version is not among the last few."""
        now = self._block_version(key)
        return None if now is None else now.digest_of(key.version, key.coverage)

    def _own(self, digests: Iterable[tuple[Key, bytes]]) -> None:
        voters = self._voters()
        for key, digest in digests:
            seen = self._remember(key) if len(voters) > 1 or key in self._seen else None
            if seen is None:
                continue
            for replica, theirs in seen.items():
                self._compare(replica, key, theirs, digest)
            seen[self._replica] = digest
            if len(seen) > 1:
                self._compare_digests(key, voters)

    def _received(self, replica: ReplicaId, key: Key, digest: bytes, voters: Sequence[ReplicaId]) -> None:
        seen = self._seen.get(key)
        own = None if seen is None else seen.get(self._replica)
        if own is None:
            now = self._block_version(key)
            own = None if now is None else now.digest_of(key.version, key.coverage)
            # The current version may still get its digest, once the model is idle.
            if now is None or (own is None and key.version < now.version):
                self._count("digests_missed")
                return
        if own is not None:
            self._compare(replica, key, digest, own)
        # If the voters have already agreed on this version, its entry is gone. The follower's periodic memory check
        # reports the same digest again, and then there is nothing to decide.
        if seen is None and (digest == own or (seen := self._remember(key)) is None):
            return
        if own is not None:
            seen[self._replica] = own
        seen[replica] = digest
        self._compare_digests(key, voters)

    def _remember(self, key: Key) -> dict[ReplicaId, bytes] | None:
        """Return the digests collected for a version, creating an empty entry if needed.

        If the table is full, the oldest entry that is not in doubt is dropped. Return None if every entry is in doubt.
        """
        seen = self._seen.get(key)
        if seen is not None:
            return seen
        if len(self._seen) >= self._options.digests_backlog:
            oldest = next((known for known in self._seen if known not in self._doubts), None)
            if oldest is None:
                self._count("digests_dropped")
                return None
            if self._replica not in self._seen.pop(oldest):
                self._count("digests_dropped")
        return self._seen.setdefault(key, {})

    def _compare_digests(self, key: Key, voters: Sequence[ReplicaId]) -> None:
        """Act on the digests of a version, and discard them once all voters have reported and a majority agrees."""
        seen = self._seen.get(key)
        if seen is None or not voters or self._replica not in seen:
            return
        is_disputed = self._doubts or len(set(seen.values())) > 1
        if (not is_disputed or self._vote(key, seen, voters)) and all(map(seen.__contains__, voters)):
            self._seen.pop(key, None)

    def _vote(self, key: Key, seen: Mapping[ReplicaId, bytes], voters: Sequence[ReplicaId]) -> bool:
        """Decide by majority which digest is correct (D1 compared-digests). Return whether a majority agrees."""
        values = Counter(seen[voter] for voter in voters if voter in seen)
        right, count = values.most_common(1)[0] if values else (b"", 0)
        if count < majority(len(voters)):
            trusted = {seen[voter] for voter in voters if voter in seen and (voter, *key[:2]) not in self._odd_ones}
            if len(trusted) > 1:
                self._in_doubt(key, everybody=all(voter in seen for voter in voters))
            return False
        if self._doubts:
            # A majority agrees on this version. Matching digests imply that all earlier versions of the block matched
            # too, so those versions are no longer in doubt either.
            for older in list(filter(key.settles, self._doubts)):
                del self._doubts[older]
        for replica, digest in tuple(seen.items()):
            if digest != right:
                self._is_odd(replica, key, right)
        return True

    def _is_odd(self, replica: ReplicaId, key: Key, right: bytes) -> None:
        model, block, version, coverage = key
        self._count("verdicts")
        equal_at = self._last_equal.get((replica, model, block))
        verdict = DigestVerdict(model, block, version, right, equal_at, coverage)
        if replica != self._replica and len(self._odd_ones) < ALARMS_MAX:
            self._odd_ones[replica, model, block] = verdict
        self._odd(replica, verdict)

    def _in_doubt(self, key: Key, *, everybody: bool) -> None:
        if key not in self._doubts:
            self._count("digests_in_doubt")
            rest = "" if everybody else "  until the other replicas have reported their digests"
            self._alarm(
                f"no majority of the replicas agrees on model {key[0]} block {key[1]} version {key[2]}: "
                f"writes are suspended{rest}"
            )
        self._doubts[key] = None

    def _compare(self, replica: ReplicaId, key: Key, theirs: bytes, own: bytes) -> None:
        """Raise an alarm if a replica's digest differs from this replica's. Either digest may be the wrong one."""
        model, block, version, coverage = key
        if replica == self._replica:
            return
        self._count("digests_compared")
        who = (replica, model, block)
        if theirs == own:
            self._last_equal[who] = max(version, self._last_equal.get(who, 0))
            own_mark = (self._replica, model, block)
            self._last_equal[own_mark] = max(version, self._last_equal.get(own_mark, 0))
            verdict = self._odd_ones.get(who)
            if verdict is None or coverage in (Coverage.STATE, verdict.coverage):
                self._reported.discard(who)
                self._odd_ones.pop(who, None)
            return
        self._count("digests_unequal")
        if who in self._reported:
            return
        if len(self._reported) >= ALARMS_MAX:
            self._reported.clear()
        self._reported.add(who)
        last = self._last_equal.get(who)
        since = "never compared equal" if last is None else f"equal last at version {last}"
        self._alarm(
            f"replica {replica} and this one differ in model {model} block {block} version {version}: "
            f"{theirs.hex()} there, {own.hex()} here; {since}; versions served after that may be wrong"
        )
