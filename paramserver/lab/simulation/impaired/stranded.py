"""A worker that cannot reach one healthy leader. Its step must time out, although that leader's group stays busy."""

from __future__ import annotations

import asyncio

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.errors import Violated
from paramserver.errors import DeadlineExceeded
from paramserver.lab.simulation.calls import Service, address_of
from paramserver.lab.simulation.impaired.clients import CALL_S, Trainer
from paramserver.lab.simulation.reference import Training
from paramserver.lab.simulation.system import SystemLoad
from paramserver.wire.frames import PushKind
from paramserver.worker.cluster.recovery import RecoveryWatch
from paramserver.worker.publish.connection import PublishingContext
from paramserver.worker.push.engine import Engine
from paramserver.worker.transport.retry import CANNOT_REACH, Budget, DefaultTimeout
from paramserver.worker.types.tensors import Tensors

TIMEOUT_S = DefaultTimeout(CALL_S / 2)
"""Only progress renews this timeout, so it must expire well before `Client.call` gives up."""


class Stranded(Trainer):
    """Opens a model that has a block in every data group, and then loses its way to the node `unreachable`."""

    def __init__(self, load: SystemLoad, training: Training, unreachable: NodeId) -> None:
        super().__init__(load, training, rank=0, think_ms=(0, 0))
        self._unreachable = unreachable
        self._cut_off = False

    def service(self, node: NodeId) -> Service | None:
        return None if self._cut_off and node == self._unreachable else super().service(node)

    async def work(self, to: PublishingContext) -> None:
        engine = await self._open(to)
        self._cut_off = True
        engine.begin(0, PushKind.GRADIENT, self._training.initial, Tensors(self._training.layout), [])
        try:
            await self.call("a step whose timeout never expires", engine.wait(self._budget(to, engine)))
        except DeadlineExceeded as error:
            if CANNOT_REACH not in str(error) or f"node {self._unreachable} leads" not in str(error):
                raise Violated(f"the timeout does not name the unreachable node {self._unreachable}: {error}") from None
        else:
            raise Violated(f"the step did not need node {self._unreachable}")
        self.load.cluster.counts["waits ended"] += 1
        await self.call("close", engine.close(release=True))
        await self.watchers.close()
        await self.rest()

    def _budget(self, to: PublishingContext, engine: Engine) -> Budget:
        clock = asyncio.get_running_loop().time
        addresses = [address_of(node) for node in self.load.cluster.nodes]
        budget = Budget(TIMEOUT_S, "the step", clock)
        budget.recovery = RecoveryWatch(lambda: (to.network, addresses, list(to.cluster.groups)), clock)
        budget.groups = engine.model.groups
        return budget
