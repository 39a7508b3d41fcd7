"""Mock data groups that respond to pin commands."""

from __future__ import annotations

from paramserver.common.errors import Refusal
from paramserver.server.catalogue.reconciler import ShardReply
from paramserver.server.shard.machine.commands import HoldShard, PinShard, Small, UnpinShard
from paramserver.server.shard.machine.results import RejectReason
from tests.unit.server.catalogue.leader_helpers import World


class Groups:
    """Data groups, each at its own version. Until a group is pinned, it advances by `runs` steps per pin request."""

    def __init__(self, world: World, versions: dict[int, int], *, runs: int = 0) -> None:
        self.world, self.versions, self.runs = world, versions, runs
        self.pins: dict[int, tuple[int, int]] = {}
        self.ended: dict[int, int] = {}
        world.respond = self.respond

    def respond(self, group: int, command: Small) -> ShardReply | Refusal:
        if isinstance(command, HoldShard):
            assert command.check_only
            return ShardReply(True, highest_version=self.versions[group])
        if isinstance(command, PinShard):
            if group not in self.pins:
                self.versions[group] += self.runs
            if command.step < self.versions[group]:
                return ShardReply(False, RejectReason.PASSED, "too late", highest_version=self.versions[group])
            self.pins[group] = (command.number, command.step)
        if isinstance(command, UnpinShard):
            self.ended[group] = command.number
        return self.world.healthy_reply(group, command)
