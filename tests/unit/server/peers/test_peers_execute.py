"""The metadata leader finds the leader of a data group that has no replica on its node."""

import pytest

from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import Configuration
from paramserver.server.peers.execute import Executor
from paramserver.server.peers.groups import Groups
from paramserver.server.shard.machine.commands import DeleteShard
from paramserver.v1 import paramserver_pb2 as pb
from tests.unit import skipping


class Peers:
    """Node 2 is silent, and node 3 leads."""

    def __init__(self):
        self.asked = []

    async def call(self, node, address, method, request, timeout_s):
        self.asked.append(node)
        if node != 3:
            raise Refusal.from_detail("DEADLINE_EXCEEDED", "no response", None)
        return pb.ExecuteResponse(result=pb.ShardResult(ok=True).SerializeToString())


@pytest.mark.parametrize("was_leader", [False, True])
def test_only_the_first_command_waits_for_a_silent_member(was_leader):
    groups = Groups(node=1, addresses={node: str(node) for node in (1, 2, 3, 4)}, layout={1: Configuration((2, 3, 4))})
    if was_leader:
        groups.announced(1, term=5, node=2)
    peers = Peers()
    execute = Executor(groups, None, b"c", peers)

    async def scenario():
        for model in (1, 2, 3):
            assert (await execute(1, DeleteShard(model=model, generation=1, settled=0))).ok

    skipping.run(scenario())
    assert peers.asked == [2, 3, 3, 3]
