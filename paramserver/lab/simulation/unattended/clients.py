"""The real blocking `Client` and `Admin` on the simulated network. Only a `Program` may call them."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable, Coroutine, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

from paramserver.admin import status
from paramserver.admin.requests import Admin
from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import GroupId
from paramserver.consensus.simulation.schedule import Scheduler, stream
from paramserver.lab.simulation.calls import Call, Caller, SimulatedNetwork, SimulatedPushCall
from paramserver.lab.simulation.loop import threadless_loop
from paramserver.lab.simulation.unattended.pool import Pool
from paramserver.lab.simulation.unattended.programs import VirtualTime, current_program
from paramserver.net.one_cluster import Search
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import decode_hello
from paramserver.wire.methods import Method
from paramserver.worker.api.client.client import Client
from paramserver.worker.cluster.session import Session
from paramserver.worker.concurrency.calls import Calls
from paramserver.worker.concurrency.event_loop import LoopThread
from paramserver.worker.concurrency.jobs import Job
from paramserver.worker.pull.replicas import PullPolicy
from paramserver.worker.transport.network import PushMethod
from paramserver.worker.transport.retry import TIMEOUT_S

T = TypeVar("T")


class _Thread(LoopThread):
    """Runs a client's event loop as events of the scheduler, instead of on a thread."""

    inside = False

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._stopped = False
        self.is_frozen = False
        self._backlog: list[Callable[[], None]] = []
        self.loop = threadless_loop(self.later, lambda: scheduler.now_us)

    def later(self, delay_us: int, action: Callable[[], None]) -> None:
        self._scheduler.after(delay_us, lambda: self._handle(action))

    def _handle(self, action: Callable[[], None]) -> None:
        if self.is_frozen:
            self._backlog.append(action)
        elif not self._stopped:
            action()

    def thaw(self) -> None:
        self.is_frozen = False
        backlog, self._backlog = self._backlog, []
        for action in backlog:
            self.later(0, action)

    def wait_for(self, job: Job[Any], timeout_s: float) -> None:
        """Ignore the timeout, which is in real seconds. Each call also enforces its own, on virtual time."""
        if not job.done():
            current_program().wait(job.when_done)

    def call_soon(self, function: Any) -> bool:
        self.loop.call_soon(function)
        return not self._stopped

    def call_back(self, function: Callable[[], Any]) -> None:
        function()

    def stop(self) -> None:
        self._stopped = True
        self.loop.close()


class _PushCall(SimulatedPushCall):
    def __init__(self, call: Call, network: _Network) -> None:
        super().__init__(call)
        self._network = network
        self._group: GroupId | None = None

    async def write(self, data: bytes) -> None:
        if self._group is None:
            self._group = decode_hello(data).group
        if self._group != self._network.muted_group:
            await super().write(data)


class _Network(SimulatedNetwork):
    muted_group: GroupId | None = None

    def __init__(self, caller: Caller, world: Pool) -> None:
        super().__init__(caller)
        self.hosts = world.resolve

    def push(self, address: str, method: PushMethod) -> SimulatedPushCall:
        return _PushCall(Call(self._caller, self._caller.find(address), method, None, self.metadata()), self)


class SimulatedClient(Client):
    """A client whose random session id depends only on its name."""

    def __init__(
        self,
        world: Pool,
        name: str,
        servers: Sequence[str],
        cluster_name: str = "",
        policy: PullPolicy = PullPolicy.LEAST_OUTSTANDING,
    ) -> None:
        self.world = world
        self.clock = VirtualTime(world.scheduler)
        self._thread = _Thread(world.scheduler)
        self._random = stream(world.seed, name)
        source = stream(world.seed, f"calls of {name} at {world.scheduler.now_us}")
        self.caller = Caller(
            world, name, source, later=self._thread.later, service=world.service, keep=world.line, find=world.machine_at
        )
        self._simulated_network = _Network(self.caller, world)
        super().__init__(
            servers,
            name=name,
            timeout=TIMEOUT_S,
            policy=policy,
            zone="",
            network=lambda: self._simulated_network,
            cluster_name=cluster_name,
        )
        self._forget()  # The interpreter must not close this client when it exits.

    def connect(self, session_file: Path | None = None) -> None:
        self._calls.result(self._start_open(session_file))

    @property
    def founding(self) -> bytes:
        """The random id of the cluster that the client has chosen."""
        return self._cluster.founding

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return self._thread.submit(work).result()

    def mute(self, group: GroupId) -> None:
        """Drop all further pushes to the group."""
        self._simulated_network.muted_group = group

    @property
    def is_frozen(self) -> bool:
        return self._thread.is_frozen

    def freeze(self) -> None:
        """Stop the client's event loop until `thaw`, as SIGSTOP does. Its connections stay open."""
        self._thread.is_frozen = True

    def thaw(self) -> None:
        self._thread.thaw()

    def kill(self) -> None:
        self._calls.closed = True
        self._thread.stop()
        for handle in list(self._readers.values()):
            handle.ignore_dropping()  # Its finalizer refers to the simulated world, and would keep that in memory.
        if self._file is not None:
            self._file.close()  # The kernel releases the lock of a killed process.

    def _new_calls(self, timeout: float) -> Calls:
        return Calls(timeout, self._thread, self._thread.loop.time)

    async def _start(self, session: Session) -> None:
        client, secret = self._random.randbytes(len(session.client)), self._random.randbytes(len(session.secret))
        await super()._start(replace(session, client=client, secret=secret))

    def _find_local_servers(self) -> None:
        """Do nothing, because the simulated addresses must not be resolved."""


class SimulatedAdmin(Admin):
    """Makes its calls from the client's process."""

    def __init__(self, client: SimulatedClient, servers: Sequence[str]) -> None:
        super().__init__(servers, clock=client.clock, cluster_name=client._cluster_name)
        self._through = client
        self._client, self._secret = (
            random.Random(f"admin {client.name}").randbytes(len(self._client)),
            bytes(len(self._secret)),
        )

    def hosts(self) -> list[str]:
        return self._through.world.resolve(self.servers)

    def statuses(self, servers: Sequence[str], model: int) -> list[status.Answer]:
        request = pb.StatusRequest(blocks=True, model=model)
        return [self._status(address, request) for address in servers]

    def _status(self, address: str, request: pb.StatusRequest) -> status.Answer:
        try:
            return status.read_node(self._call(address, Method.STATUS, request, status.ASK_TIMEOUT_S))
        except Refusal as refusal:
            return status.UnreachableNode(address=address, cause=refusal.message)

    def describe(self) -> pb.ClusterDescription | None:
        async def ask(address: str) -> pb.ClusterDescription | None:
            with contextlib.suppress(Refusal):
                caller = self._through.caller
                data = await caller.unary(caller.find(address), Method.DESCRIBE_CLUSTER, b"", status.ASK_TIMEOUT_S)
                return pb.ClusterDescription.FromString(data)
            return None

        return self._through.run(Search(self.hosts(), name=self.cluster_name).run(ask))

    def _call(self, address: str, method: Method, request: Any, timeout_s: float) -> Any:
        metadata = () if self._cluster is None else self._cluster.metadata()
        caller = self._through.caller
        call = caller.unary(caller.find(address), method, request.SerializeToString(), timeout_s, metadata)
        return method.response.FromString(self._through.run(call))


class TracedProgress:
    """A `BackupProgress` that writes to the simulation's trace."""

    def __init__(self, world: Pool) -> None:
        self._trace = world.trace

    def line(self, text: str) -> None:
        self._trace.add("backup", text)

    @contextlib.contextmanager
    def progress(self, what: str) -> Iterator[Callable[[int, int], None]]:
        yield lambda _done, _total: None
