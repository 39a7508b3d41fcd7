"""Serves pulls, which read a version of a model's blocks (its fixed-size slices) from this node's replica.

- Only committed state that this replica has applied is served.
- A linearizable pull waits for a new confirmation from a quorum that the replica is current.
- A pull with a staleness limit (a *bounded* pull) never receives state that is older than that limit.
- If the requested version does not exist yet, a leader waits for it. A follower waits only for the next version, and
  rejects pulls of later versions.
- A wait ends at the client's deadline or the server's deadline, whichever is earlier.
- At most `pulls_max` pulls are served at a time.

Weights are passed by reference and copied at most once, when the frame is encoded. Weights that the client already has
are not sent.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable, Mapping
from functools import partial

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId
from paramserver.model.spec import STEP_MAX
from paramserver.numerics.codecs import Codec
from paramserver.server.calls.admission import OverloadPolicy, Quota
from paramserver.server.calls.futures import result_of
from paramserver.server.calls.handlers import SERVER_DEADLINE_MS
from paramserver.server.calls.limits import Limits
from paramserver.server.peers.groups import Groups
from paramserver.server.reads.freshness import Confirmation, Freshness
from paramserver.server.shard.leader.leader import ShardLeader
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.reads.blocks import BlockRead, Value, stale_epoch
from paramserver.wire.frames import BlockFrame, BlockStatus

BOUNDED_MS_MAX = 86_400_000
"""Staleness limits above this are rejected as mistakes. A pull without a limit accepts any committed state."""
BEHIND_MAX = 1
"""How many updates a follower may be missing and still wait for the requested version.

The versions of a model's blocks differ by at most one. A follower at version 7 waits for version 8, but rejects a pull
of version 9. If version 9 exists, another replica can serve it. If it does not exist yet, the leader can wait for it.
"""
NOT_YET_MS = 20
"""The polling interval for a model that this replica has not created or opened yet."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PullRequirement:
    """The blocks, version and consistency that a pull requests.

    With `exact`, the pull needs exactly `version`. Otherwise it needs at least `version`, and must also satisfy
    `linearizable` or `bounded_ms`. An empty `blocks` selects all the group's blocks. With `if_newer_than`, weights are
    sent only for blocks above that version.
    """

    group: GroupId
    model: int
    generation: int
    placement_epoch: int
    blocks: tuple[int, ...]
    version: int
    exact: bool
    linearizable: bool = False
    bounded_ms: int = 0
    if_newer_than: int | None = None
    codec: Codec = Codec.FP32
    part: int = 0
    min_clocks: tuple[int, ...] = ()
    pin: int = 0
    current: bool = False
    unconfirmed: bool = False
    """Whether the reader continues without the confirmation that it wanted (R7 newest-reads)."""

    def of(self, block: int) -> BlockRead:
        return BlockRead(
            model=self.model,
            generation=self.generation,
            placement_epoch=self.placement_epoch,
            block=block,
            version=self.version if self.exact else None,
            min_version=None if self.exact else self.version,
            part=self.part,
            min_clocks=self.min_clocks,
            pin=self.pin,
            current=self.current,
        )


class PullService:
    """Serves pulls. `leaders` has an entry for each data group on this node, even if the node is a follower."""

    def __init__(
        self,
        groups: Groups,
        leaders: Mapping[GroupId, ShardLeader],
        freshness: Freshness,
        limits: Limits | None = None,
        busy: OverloadPolicy | None = None,
    ) -> None:
        limits = limits or Limits()
        self._places = Quota(limits.pulls_max, "pulls are served by this node", limits, busy or OverloadPolicy(limits))
        self._groups = groups
        self._leaders = leaders
        self._freshness = freshness

    @property
    def pulls(self) -> int:
        """The number of pulls in progress."""
        return self._places.taken

    async def confirm_groups(self, groups: Iterable[GroupId]) -> dict[GroupId, Confirmation]:
        """Confirm these groups in one round. May raise `Refusal`, and has no deadline."""
        distinct = dict.fromkeys(groups)
        return await self._freshness.confirm_all(distinct) if distinct else {}

    async def frames(
        self, wanted: PullRequirement, time_left_s: float | None, confirmed: Confirmation | None = None
    ) -> AsyncGenerator[BlockFrame]:
        """Yield the requested blocks in order, each as soon as it is available. May raise `Refusal`.

        `confirmed` is the result of `confirm_groups` for this pull, if the caller has one.
        """
        cap_s = SERVER_DEADLINE_MS / 1000
        deadline = _now_s() + (cap_s if time_left_s is None else min(time_left_s, cap_s))
        with self._places.one():
            replica = self._replica(wanted.group)
            confirmed = await self._confirmed(wanted, confirmed, deadline) if wanted.linearizable else None
            blocks = wanted.blocks or await self._all_blocks(replica, wanted, deadline)
            for block in blocks:
                value, confirmed, age_ms = await self._value(replica, wanted, block, confirmed, deadline)
                known = wanted.if_newer_than is not None and value.version <= wanted.if_newer_than
                encoded = None if known else await result_of(partial(replica.encoded, value, wanted.codec))
                yield BlockFrame(
                    block=block,
                    step=value.version,
                    version=value.version,
                    status=BlockStatus.NOT_NEWER if encoded is None else BlockStatus.VALUE,
                    codec=Codec.FP32 if encoded is None else encoded.codec,
                    crc=0 if encoded is None else encoded.crc,
                    term=replica.term,
                    age_ms=age_ms,
                    scalars=value.scalars,
                    records=value.records,
                    clocks=value.clocks,
                    payload=b"" if encoded is None else encoded.payload,
                )

    def age_of(self, group: GroupId, confirmed: Confirmation | None) -> int | None:
        """Return the age of a linearizable read's confirmation, or None if the read needs a new one."""
        return confirmed.age_ms if confirmed is not None and self._freshness.holds(group, confirmed) else None

    def age_within(self, group: GroupId, bounded_ms: int) -> int | None:
        """Return the age of the replica's state, or None if it needs a new confirmation to satisfy the limit."""
        confirmed = self._freshness.last(group)
        if confirmed is None:
            return None
        age_ms = confirmed.age_ms
        return age_ms if age_ms <= bounded_ms else None

    def _replica(self, group: GroupId) -> ShardLeader:
        replica = self._leaders.get(group)
        # While a replica is being created or deleted, it may be in `_leaders` but not in `hosted`.
        if replica is None or group not in self._groups.hosted:
            if group not in self._groups.layout or group == 0:
                raise Refusal(Reason.NOT_FOUND, f"data group {group} does not exist", field="group")
            raise self._groups.elsewhere(group)
        if (handle := self._groups.hosted[group].handle).readable_index() is not None:
            return replica
        status = handle.status()
        if status.problem:
            message = f"this node's replica of group {group} is not running: {status.problem}"
            raise Refusal(Reason.DAMAGED, message, group=group)
        if status.distrusted:
            message = f"this node's replica of group {group} is being rebuilt: {status.distrusted}"
            raise Refusal(Reason.DAMAGED, message, group=group)
        if status.core is not None and status.core.forgetful:
            message = f"this node's replica of group {group} may have lost entries and is resynchronizing"
            raise Refusal(Reason.DAMAGED, message, group=group)
        return replica

    def _note_waiting(self, group: GroupId) -> None:
        if (hosted := self._groups.hosted.get(group)) is not None:
            hosted.handle.note_waiting_reader()

    async def _confirmed(
        self, wanted: PullRequirement, known: Confirmation | None, deadline: float
    ) -> Confirmation | None:
        """Confirm that the replica is current enough, or return None if the pull accepts any committed state.

        The caller must read the block immediately afterwards, without an `await` in between.
        """
        group = wanted.group
        if not wanted.linearizable and not wanted.bounded_ms:
            return None
        if wanted.linearizable and known is not None and self._freshness.holds(group, known):
            return known
        try:
            async with asyncio.timeout_at(deadline):
                if wanted.linearizable:
                    return await self._freshness.confirm(group)
                return await self._freshness.within(group, wanted.bounded_ms)
        except TimeoutError:
            raise Refusal(Reason.DEADLINE, f"group {group}: this replica's state was not confirmed in time") from None

    async def _all_blocks(self, replica: ShardLeader, wanted: PullRequirement, deadline: float) -> range:
        """Wait until this replica knows the model, and return the numbers of the model's blocks in this group."""
        self._replica(wanted.group)  # The replica may have been deleted while the pull waited for a confirmation.
        machine = self._groups.hosted[wanted.group].machine
        while True:
            shard = machine.shards.get(wanted.model) if isinstance(machine, ShardMachine) else None
            if shard is not None:
                return shard.info.numbers
            try:
                # The replica does not have the model, so this read raises a `Refusal` that explains why.
                replica.read(wanted.of(0), _nothing)
            except Refusal as refusal:
                self._note_waiting(wanted.group)
                await _later(refusal, deadline)
            else:
                raise Refusal(Reason.NOT_READY, f"this replica has just learned of model {wanted.model}")

    async def _value(
        self, replica: ShardLeader, wanted: PullRequirement, block: int, confirmed: Confirmation | None, deadline: float
    ) -> tuple[Value, Confirmation | None, int]:
        """Wait for a block, and return its value, the confirmation, and its maximum staleness in milliseconds.

        The staleness is 0 if the pull accepts any committed state, or is unconfirmed and of unknown age.
        """
        read = wanted.of(block)
        while True:
            awake = asyncio.Event()
            confirmed = await self._confirmed(wanted, confirmed, deadline)
            if confirmed is not None and self._replica(wanted.group) is not replica:
                raise Refusal(Reason.NOT_READY, f"this node's replica of group {wanted.group} was replaced")
            try:
                found = replica.read(read, awake.set)
            except Refusal as refusal:
                self._note_waiting(wanted.group)
                await _later(refusal, deadline)
                continue
            if isinstance(found, Value):
                age_ms = confirmed.age_ms if confirmed is not None else 0
                if wanted.bounded_ms and age_ms > wanted.bounded_ms:
                    continue  # The confirmation has just expired.
                if wanted.unconfirmed and (last := self._freshness.last(wanted.group)) is not None:
                    age_ms = max(1, last.age_ms)
                return found, confirmed, age_ms
            try:
                if found.behind > BEHIND_MAX and not replica.leading_now:
                    raise Refusal(
                        Reason.NOT_READY,
                        f"this replica is {found.behind} updates behind version {found.version} of block {block}",
                        group=wanted.group,
                        hint="another replica may have it",
                    )
                self._note_waiting(wanted.group)
                async with asyncio.timeout(deadline - _now_s()):
                    await awake.wait()
            except TimeoutError:
                asked = read.version if read.version is not None else read.min_version
                raise Refusal(Reason.DEADLINE, f"block {read.block} did not reach version {asked} in time") from None
            finally:
                found.cancel()


async def _later(refusal: Refusal, deadline: float) -> None:
    """Sleep before a retry of a rejected read, or raise `refusal`.

    A retry is worthwhile only if the rejection may be due to a lagging replica, and the deadline leaves time for it.
    """
    waiting_helps = refusal.reason in (Reason.NOT_READY, Reason.NOT_OPEN)
    if not waiting_helps or _now_s() + NOT_YET_MS / 1000 >= deadline:
        if refusal.field == "placement_epoch" and refusal.reason is Reason.NOT_READY:
            # The request names a placement epoch that this replica does not know. The replica has had until the
            # deadline to catch up, so report that the epoch does not exist.
            raise stale_epoch(refusal.epoch, refusal.received)
        raise refusal
    await asyncio.sleep(NOT_YET_MS / 1000)


def _now_s() -> float:
    """Return the time of the event loop's clock, which the simulator replaces."""
    return asyncio.get_running_loop().time()


def _nothing() -> None:
    pass


def checked(wanted: PullRequirement) -> PullRequirement:
    """Return the request if its fields are valid and consistent, or raise a `Refusal` that names the field."""
    if wanted.version >= STEP_MAX:
        raise invalid("version", f"less than {STEP_MAX}", wanted.version)
    if wanted.if_newer_than is not None and wanted.if_newer_than >= STEP_MAX:
        raise invalid("if_newer_than", f"less than {STEP_MAX}", wanted.if_newer_than)
    if wanted.exact and wanted.if_newer_than is not None:
        raise invalid("if_newer_than", "min_version as well, because an exact version cannot change", "version")
    if wanted.exact and (wanted.linearizable or wanted.bounded_ms):
        field = "linearizable" if wanted.linearizable else "bounded_ms"
        raise invalid(field, "min_version as well, because an exact version is the same on every replica", "version")
    if wanted.part and not (wanted.exact or wanted.pin):
        raise invalid("part", "0 unless an exact version is requested", wanted.part)
    if wanted.current and not wanted.exact:
        raise invalid("current", "an exact version", "min_version")
    if wanted.linearizable and wanted.bounded_ms:
        raise invalid("bounded_ms", "0, as linearizable is set", wanted.bounded_ms)
    if wanted.bounded_ms > BOUNDED_MS_MAX:
        raise invalid("bounded_ms", f"at most {BOUNDED_MS_MAX} (a day)", wanted.bounded_ms)
    for position, (before, block) in enumerate(zip(wanted.blocks, wanted.blocks[1:], strict=False)):
        if block <= before:
            raise invalid(f"blocks[{position + 1}]", "blocks sorted, without repeats", f"{block} after {before}")
    return wanted
