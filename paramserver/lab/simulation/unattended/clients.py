"""The real blocking `Client` and `Admin` on the simulated network. Only a `Program` may call them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterator, Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, TypeVar
from unittest.mock import patch

from paramserver.admin import backup, cut, requests, status
from paramserver.admin.requests import Admin
from paramserver.consensus.core.interface import GroupId
from paramserver.consensus.simulation.loop import VirtualLoop
from paramserver.consensus.simulation.schedule import Scheduler, stream
from paramserver.lab.simulation.calls import Call, Caller, SimulatedNetwork, SimulatedPushStream, address_of, node_of
from paramserver.lab.simulation.interface import System
from paramserver.lab.simulation.unattended.programs import VirtualTime, current_program
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import PushFrame
from paramserver.worker.api.client.client import Client
from paramserver.worker.cluster.session import Session
from paramserver.worker.concurrency import user_threads
from paramserver.worker.concurrency.calls import Calls
from paramserver.worker.concurrency.event_loop import LoopTask, LoopThread
from paramserver.worker.pull.replicas import PullPolicy
from paramserver.worker.transport.network import PushMethod
from paramserver.worker.transport.retry import TIMEOUT_S

T = TypeVar("T")


@contextlib.contextmanager
def on_virtual_time(scheduler: Scheduler) -> Iterator[None]:
    """Give the backup code the scheduler's clock, and run the client's helper threads inline."""
    clock = VirtualTime(scheduler)
    inline = SimpleNamespace(Thread=lambda target, **_: SimpleNamespace(start=target))
    with contextlib.ExitStack() as stack:
        for module in (backup, cut, requests):
            stack.enter_context(patch.object(module, "time", clock))
        stack.enter_context(patch.object(user_threads, "threading", inline))
        yield


class _Loop(VirtualLoop):
    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        async def call() -> T:
            return func(*args)

        return self.create_task(call())


class _Task(LoopTask[T]):
    def result(self, timeout: float | None = None) -> T:
        """Ignore the timeout, which is in real seconds. Each call also enforces its own, on virtual time."""
        self._wait()
        return super().result()

    def end(self) -> None:
        self.stop()
        self._wait()

    def _wait(self) -> None:
        if not self.done():
            current_program().wait(lambda wake: self.add_done_callback(lambda _: wake()))


class _Thread(LoopThread):
    """Runs a client's event loop as events of the scheduler, instead of on a thread."""

    inside = False

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._stopped = False
        self.loop = _Loop(self.later, lambda: scheduler.now_us)  # type: ignore[abstract]

    def later(self, delay_us: int, action: Callable[[], None]) -> None:
        self._scheduler.after(delay_us, lambda: None if self._stopped else action())

    def submit(self, coroutine: Coroutine[Any, Any, T], awaits: Coroutine[Any, Any, Any] | None = None) -> LoopTask[T]:
        task = _Task(self, coroutine, awaits or coroutine)
        self.call_soon(task.begin)
        return task

    def call_soon(self, function: Any) -> bool:
        self.loop.call_soon(function)
        return not self._stopped

    def call_back(self, function: Callable[[], Any]) -> None:
        function()

    def stop(self) -> None:
        self._stopped = True
        self.loop.close()


class _PushStream(SimulatedPushStream):
    def __init__(self, call: Call, network: _Network) -> None:
        super().__init__(call)
        self._network = network
        self._group: GroupId | None = None

    async def send(self, frame: PushFrame) -> None:
        if frame.hello is not None:
            self._group = frame.hello.group
        if self._group != self._network.muted_group:
            await super().send(frame)


class _Network(SimulatedNetwork):
    muted_group: GroupId | None = None

    def push(self, address: str, method: PushMethod) -> SimulatedPushStream:
        return _PushStream(Call(self._caller, node_of(address), method, None, self.metadata()), self)


class SimulatedClient(Client):
    """A client whose session depends on its name. `starts` counts the processes that have used that session."""

    def __init__(self, system: System, name: str, starts: int = 1) -> None:
        cluster = system.cluster
        self._thread = _Thread(cluster.scheduler)
        self._random, self._starts = stream(cluster.seed, name), starts
        source = stream(cluster.seed, f"calls of {name}.{starts}")
        self.caller = Caller(cluster, name, source, later=self._thread.later, service=system.service, keep=system.line)
        self._simulated_network = _Network(self.caller)
        super().__init__(
            [address_of(node) for node in cluster.nodes],
            name=name,
            timeout=TIMEOUT_S,
            policy=PullPolicy.LEAST_OUTSTANDING,
            zone="",
            network=lambda: self._simulated_network,
        )
        self._forget()  # The interpreter must not close this client when it exits.

    def connect(self) -> None:
        self._calls.result(self._start_open(None))

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return self._thread.submit(work).result()

    def mute(self, group: GroupId) -> None:
        """Drop all further pushes to the group."""
        self._simulated_network.muted_group = group

    def kill(self) -> None:
        self._calls.closed = True
        self._thread.stop()

    def _new_calls(self, timeout: float) -> Calls:
        return Calls(timeout, self._thread, self._thread.loop.time)

    async def _start(self, session: Session) -> None:
        client, secret = self._random.randbytes(len(session.client)), self._random.randbytes(len(session.secret))
        await super()._start(replace(session, client=client, secret=secret, starts=self._starts))

    def _find_local_servers(self) -> None:
        """Do nothing, because the simulated addresses must not be resolved."""


class SimulatedAdmin(Admin):
    def __init__(self, client: SimulatedClient) -> None:
        super().__init__(list(client.nodes.values()))
        self._through = client

    def statuses(self, servers: Sequence[str], *, blocks: bool, model: int) -> list[status.Answer]:
        """A mock of `status.ask_cluster`, for a cluster whose servers all run."""
        request = pb.StatusRequest(blocks=blocks, model=model)
        return [status.read_node(self._call(one, "Status", request, status.ASK_TIMEOUT_S)) for one in servers]

    def _identity(self) -> None:
        """Return no identity, so that `Admin` requests it with an ordinary call."""

    def _call(self, address: str, method: str, request: Any, timeout_s: float) -> Any:
        services = pb.DESCRIPTOR.services_by_name
        service = services["Admin" if method in services["Admin"].methods_by_name else "Catalogue"]
        metadata = () if self._cluster is None else self._cluster.metadata()
        call = self._through.caller.unary(
            node_of(address), f"{service.name}/{method}", request.SerializeToString(), timeout_s, metadata
        )
        return getattr(pb, service.methods_by_name[method].output_type.name).FromString(self._through.run(call))


class TracedProgress:
    """A `BackupProgress` that writes to the simulation's trace."""

    def __init__(self, system: System) -> None:
        self._trace = system.cluster.trace

    def line(self, text: str) -> None:
        self._trace.add("backup", text)

    @contextlib.contextmanager
    def progress(self, what: str) -> Iterator[Callable[[int, int], None]]:
        yield lambda _done, _total: None
