"""The entry point of the library: `connect()` and the `Client` that it returns.

    with paramserver.connect("127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103") as client:
        model = client.model("demo", {"w": (10,)}, optimizer=paramserver.sgd(0.1), rank=0, initial={"w": zeros})

A client owns the session, which is its identity on the servers. It also owns the resources that its models share: the
connections, the routes to the leaders, access to the metadata group, and the thread that runs all calls.

Each blocking method `x()` waits for the future that `_start_x()` returns, and `aio.py` awaits the same future.
`close()` closes the models before it closes the connections.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import statistics
import sys
import threading
import weakref
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Literal, TypeAlias

from paramserver.common.listing import listed
from paramserver.common.names import composed
from paramserver.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    InvalidArgument,
    ParameterServerError,
    Unavailable,
)
from paramserver.model.layout import Layout
from paramserver.model.plan import StepPlan
from paramserver.model.spec import Mode as StoredMode
from paramserver.model.spec import NonFinite, Reduction
from paramserver.net.access import Access
from paramserver.net.one_cluster import stated_name
from paramserver.net.tls import Tls
from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import Codec, GradientCodec
from paramserver.worker import probe, terminal
from paramserver.worker.api.arguments import (
    Rank,
    check_initial,
    check_rank,
    given_fields,
    parse_servers,
    shapes_of,
    spec_asked_for,
)
from paramserver.worker.api.client.admin import ModelAdmin
from paramserver.worker.api.client.locks import ClientLocks
from paramserver.worker.api.model.changes import ModelChanger
from paramserver.worker.api.model.creation import ModelCreator
from paramserver.worker.api.model.handle import Handle
from paramserver.worker.api.model.loop import finish_pushes
from paramserver.worker.api.model.model import Model, components
from paramserver.worker.api.model.rank_holders import default_name
from paramserver.worker.checkpoint.change import Change, declared
from paramserver.worker.checkpoint.table_import import with_files_opened
from paramserver.worker.cluster import any_rank
from paramserver.worker.cluster import session as sessions
from paramserver.worker.cluster.catalogue import Catalogue, Description
from paramserver.worker.cluster.discovery import (
    Cluster,
    Discovery,
    WatchStreams,
    described_problems,
    dns_hint,
    tls_hint,
)
from paramserver.worker.cluster.file_limit import check_descriptors
from paramserver.worker.cluster.network import ClusterNetwork
from paramserver.worker.cluster.recovery import RecoveryWatch
from paramserver.worker.cluster.routing import Route, Routes
from paramserver.worker.cluster.session_follower import SessionFollower
from paramserver.worker.concurrency import interpreter_exit
from paramserver.worker.concurrency.calls import SPAWN_HINT, Calls, forked_after_connecting
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.concurrency.user_threads import run_in_thread
from paramserver.worker.concurrency.within import within
from paramserver.worker.device.caller import Caller
from paramserver.worker.environment import (
    certificates_to_show,
    from_environment,
    launched_rank,
    transport_from_environment,
)
from paramserver.worker.pull.replicas import PullPolicy, ReplicaChooser, checked_policy
from paramserver.worker.push.gradients import GradientPreparer, Norms
from paramserver.worker.push.initial_values import Initial, Initializer
from paramserver.worker.push.local_update import check_local_update
from paramserver.worker.reader import Reader
from paramserver.worker.tables.edits import RowEditor
from paramserver.worker.tables.loading import InitialRows, check_initial_rows
from paramserver.worker.transport.channels import GrpcNetwork
from paramserver.worker.transport.network import Network
from paramserver.worker.transport.retry import CLOSE_TIMEOUT_S, TIMEOUT_S, Budget, check_timeout
from paramserver.worker.transport.this_host import on_this_host
from paramserver.worker.types.consistency import STALE_ADVICE, Consistency, check_consistency
from paramserver.worker.types.param_groups import ParamGroups, checked_norm, plan_of
from paramserver.worker.types.spec import (
    Mode,
    Shapes,
    Spec,
    check_name,
    check_trained,
    codec_of,
    gradient_codec_of,
    has_grace,
)

SessionPlace: TypeAlias = "str | os.PathLike[str] | Callable[[str], Path] | None"


def connect(
    servers: str | Sequence[str] | None = None,
    *,
    name: str | None = None,
    timeout: float = TIMEOUT_S,
    session_file: SessionPlace = None,
    pull_policy: str = PullPolicy.LEAST_OUTSTANDING,
    zone: str = "",
    transport: str | None = None,
    tls: Tls | None = None,
    cluster_name: str | None = None,
    network: Callable[[], Network] = GrpcNetwork,
) -> Client:
    """Connect to a cluster.

    Args:
        servers: `"host:port,host:port,..."` or a list. One reachable server is enough, because the client discovers the
            others. A DNS name stands for all of its hosts. If None, the client reads `PARAMSERVER_SERVERS`, and
            `PARAMSERVER_SESSION` for `session_file`. `paramserver launch` sets both.
        name: The client's name in status output and errors. The default is the host name and process ID.
        timeout: Seconds, for this call and as the default of later calls. The maximum is one day. If you pass none, a
            call fails only after 30 s in which neither the call nor a recovery of the servers has progressed. A wait
            for a rank that holds its lease then lasts up to an hour.
        session_file: A file that stores the session, so that a restarted program regains its rank immediately. Pass a
            path, or a function that maps the hexadecimal cluster ID to a path. If the cluster was recreated since the
            file was written, `connect` raises an error for a path, and starts a new session for a function. If None,
            the session ends with the process.
        pull_policy: Which replica serves a pull: `"least_outstanding"` (the one with the fewest bytes left to send to
            this client), `"round_robin"`, `"nearest"` (servers in `zone` first) or `"leader"`. If a replica is behind,
            slow or down, the client tries another.
        zone: The `--zone` label of the servers near this client.
        transport: With `"auto"`, gradients and weights use the faster data connections if the servers offer them and
            they are reachable. With `"grpc"`, they always use gRPC. The default is `PARAMSERVER_TRANSPORT`, or
            `"auto"`.
        tls: Certificates for mutual TLS. The default is `PARAMSERVER_TLS_CA`, `PARAMSERVER_TLS_CERT` and
            `PARAMSERVER_TLS_KEY`, or plain text if they are not set.
        cluster_name: Connect only to servers with this `--cluster-name`. The default is `PARAMSERVER_CLUSTER_NAME`, or
            any cluster if that is not set.
        network: Replaces the network in tests.

    Returns:
        The client, which is also a context manager.

    Raises:
        InvalidArgument: An argument is invalid, the servers belong to different clusters, or none has the name.
        Unavailable: No server responded in time.
        SessionFileError: The session file cannot be used.
        Forked: This process was forked while its parent had an open client.
    """
    servers, session_file = from_environment(servers, session_file)
    client = client_of(servers, name, timeout, pull_policy, zone, transport, tls, network, cluster_name)
    try:
        client._calls.result(client._start_open(session_file))
    except BaseException:
        client.close()
        raise
    return client


def client_of(
    servers: str | Sequence[str],
    name: str | None,
    timeout: float,
    pull_policy: str,
    zone: str,
    transport: str | None,
    tls: Tls | None,
    network: Callable[[], Network],
    cluster_name: str | None = None,
) -> Client:
    """Create a client that has not connected yet. Raises InvalidArgument."""
    if network is GrpcNetwork:
        network = partial(GrpcNetwork, transport_from_environment(transport), certificates_to_show(tls))
    addresses = parse_servers(servers)
    check_timeout(timeout, "connect")
    policy = checked_policy(pull_policy, zone)
    if name is not None:
        check_name("name", name)
    if wanted := stated_name() if cluster_name is None else cluster_name:
        check_name("cluster_name", wanted)
    check_descriptors()
    return Client(
        addresses,
        name=name or default_name(),
        timeout=timeout,
        policy=policy,
        zone=zone,
        network=network,
        cluster_name=wanted,
    )


def budget_of(client: Client, timeout: float | None, what: str) -> Budget:
    """Return the time limit for a wait of a framework adapter. Without `timeout`, the client's default applies."""
    return client._calls.budget(timeout, what)


def waits_for_opening(client: Client) -> bool:
    """Return whether the servers have just reported that the cluster is closed."""
    return client._routes.closed.is_current


def replicas_per_group(client: Client) -> int:
    """Return the number of replicas of most groups, which is the cluster's setting unless that is changing."""
    return statistics.median_low(map(len, client._cluster.groups.values()))


def set_access(client: Client, access: Access) -> None:
    """Choose what the client's calls may do while the cluster is closed. Only an admin can be more than a worker."""
    client._cluster.access = access


class Client(ClientLocks, ModelAdmin):
    """A connection to a cluster, as returned by `connect`. Use it as a context manager.

    Several threads may share a client, but only one thread at a time may use each model. Calls raise `Closed` after
    `close()`, and `Forked` in a forked child process.

    Examples:
        ```python
        with paramserver.connect("127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103") as client:
            initial = {"w": np.zeros((64, 10), np.float32)}
            model = client.model("demo", initial, optimizer=paramserver.sgd(0.1), rank=0, initial=initial)
            client.save("demo", "demo.npz")
        ```
    """

    def __init__(
        self,
        servers: Sequence[str],
        *,
        name: str,
        timeout: float,
        policy: PullPolicy,
        zone: str,
        network: Callable[[], Network],
        cluster_name: str = "",
    ) -> None:
        self.name = name
        self._cluster_name = cluster_name
        self._servers = servers
        terminal.install()
        self._calls = self._new_calls(timeout)
        self._lock = threading.Lock()
        self._models: list[Model] = []
        """The handles that have a rank. They keep it until they are closed, even if they are dropped."""
        self._readers: weakref.WeakValueDictionary[int, Handle] = weakref.WeakValueDictionary()
        self._reader_numbers = itertools.count()
        self._loads = set()
        self._opening: dict[int, asyncio.Lock] = {}
        self._file: sessions.SessionFile | None = None
        self._make_network = network
        self._policy = policy
        self._zone = zone
        self._network: Network
        self._cluster: Cluster
        self._discovery: Discovery | None = None
        self._problems: dict[str, str] = {}
        self._routes = Routes()
        self._calls.recovery = RecoveryWatch(self._watched, self._calls.clock, closed=self._routes.closed)
        self._watchers: WatchStreams
        self._catalogue: Catalogue
        self._creator: ModelCreator
        self._replicas: ReplicaChooser
        self._forget = interpreter_exit.close_at_end(self)

    def _new_calls(self, timeout: float) -> Calls:
        return Calls(timeout)

    # --- opening

    def _start_open(self, session_file: SessionPlace) -> Future[None]:
        budget = self._calls.budget(None, "connect")
        if budget.renews:
            return self._calls.start_step(self._open(session_file, budget), budget, "connect", str)
        return self._calls.start(self._open(session_file, budget), self.timeout + CLOSE_TIMEOUT_S, "connect")

    def _watched(self) -> tuple[Network, Collection[str], Collection[int]]:
        if not hasattr(self, "_cluster"):
            return self._network, self._servers, (0,)
        return self._network, list(self.nodes.values()), list(self._cluster.groups)

    async def _open(self, session_file: SessionPlace, budget: Budget) -> None:
        remembered = None
        if session_file is not None and not callable(session_file):
            session_file = own_file = probe.own_session_file(session_file)
            remembered = await run_in_thread(lambda: sessions.remembered_in(sessions.checked_place(own_file)))
        try:
            await within(budget, self._discover(remembered), lambda: "")
        except DeadlineExceeded:
            reasons = described_problems(self._problems)
            hint = tls_hint(self._problems) or dns_hint(self._problems)
            hint = hint or "check that the servers are running at these addresses"
            if forked_after_connecting():
                hint += f"; this process was forked after a connect(), which can break gRPC, so {SPAWN_HINT}"
            raise Unavailable(
                f"no server responded within {self.timeout:g} s ({reasons or listed(self._servers, ', ')})", hint
            ) from None
        probe.connected(self._cluster.identity, self._servers)
        if session_file is None:
            await self._start(sessions.new(self.cluster, self._cluster.folders))
        else:
            await self._start(await self._open_session_file(session_file))

    async def _open_session_file(self, place: str | os.PathLike[str] | Callable[[str], Path]) -> sessions.Session:
        cluster = self._cluster

        def open_file() -> sessions.SessionFile:
            path = place(self.cluster) if callable(place) else place
            self._file = sessions.SessionFile.open(
                path, self.cluster, cluster.folders, founding=cluster.founding, renew=callable(place)
            )
            self._file.follow(cluster.named, self.nodes.values())
            return self._file

        file = await run_in_thread(open_file)
        # The first server may have been an empty one, which knows no id. The calls must name the session's cluster.
        cluster.founding = file.session.identity.founding
        cluster.on_change = SessionFollower(file, cluster).changed
        return file.session

    async def _discover(self, remembered: sessions.Remembered | None = None) -> None:
        self._network = self._make_network()
        discovery = Discovery(
            self._network, self._servers, patience_s=self.timeout / 2, remembered=remembered, name=self._cluster_name
        )
        self._discovery, self._problems = discovery, discovery.problems
        self._cluster = await discovery.run(self._routes)
        self._network = ClusterNetwork(self._network, self._cluster)

    async def _start(self, session: sessions.Session) -> None:
        self._watchers = WatchStreams(self._network, self._cluster, self._routes, self.name, self._discovery)
        self._watchers.start()
        self._replicas = ReplicaChooser(
            self._policy,
            now_s=asyncio.get_running_loop().time,
            zone=self._zone,
            zones=lambda: self._cluster.zones,
            first=int.from_bytes(session.client[:4]),
        )
        # Resolving host names can be slow, and the result only speeds up pulls, so it runs in the background.
        threading.Thread(target=self._find_local_servers, name="paramserver-hosts", daemon=True).start()
        self._catalogue = Catalogue(self._network, self._cluster, self._routes, session, self.name)
        self._creator = ModelCreator(self._catalogue, self._servers)

    def _find_local_servers(self) -> None:
        self._replicas.on_this_host = on_this_host(self.nodes.values())

    # --- cluster information

    @property
    def timeout(self) -> float:
        """The default timeout of every call, in seconds. A value that you assign limits a call's total time."""
        return float(self._calls.timeout_s)

    @timeout.setter
    def timeout(self, seconds: float) -> None:
        check_timeout(seconds, "timeout")
        self._calls.timeout_s = seconds

    @property
    def cluster(self) -> str:
        """The cluster ID, in hexadecimal."""
        return self._cluster.identity.hex()

    @property
    def nodes(self) -> dict[int, str]:
        """The address of each node, by node ID."""
        return {node.node: node.address for node in self._cluster.nodes.values()}

    @property
    def zones(self) -> dict[int, str]:
        """The zone of each node that has reported one, by node ID."""
        known = self._cluster.zones
        return {node.node: known[node.address] for node in self._cluster.nodes.values() if node.address in known}

    @property
    def session_file(self) -> str:
        """The path of the session file, or an empty string if there is none."""
        return str(self._file.path) if self._file is not None else ""

    def leaders(self) -> dict[int, Route]:
        """Return the last known leader of each Raft group, without contacting a server.

        Raises:
            Forked: The process was forked.
        """
        self._calls.check_process()
        return self._routes.known()

    def unreachable(self) -> dict[int, str]:
        """Return the nodes to which the client has no connection, each with the reason.

        Raises:
            Closed: The client is closed.
        """
        return self._calls.result(self._start_unreachable())

    def _start_unreachable(self) -> Future[dict[int, str]]:
        self._calls.check()
        return self._calls.start(_value(self._watchers.unreachable), None, "unreachable")

    # --- models

    def model(
        self,
        name: str,
        tensors: Shapes | Spec | None = None,
        *,
        optimizer: OptimizerSpec | None = None,
        ranks: int | None = None,
        rank: int | Literal["any"] | None = None,
        mode: Mode | None = None,
        initial: Initial | None = None,
        reduction: Reduction | None = None,
        non_finite: NonFinite | None = None,
        block_bytes: int | None = None,
        log_codec: str | Codec | None = None,
        codec: str | Codec | GradientCodec = "fp32",
        weights_codec: str | Codec = "fp32",
        clip_norm: float | None = None,
        reject_norm: float | None = None,
        frozen: Collection[str] = (),
        timeout: float | None = None,
        param_groups: ParamGroups | None = None,
        buffers: Collection[str] | None = None,
        max_grad_norm: float | None = None,
        tables: Mapping[str, TableSpec] | None = None,
        initial_rows: InitialRows | None = None,
        local_update: bool = False,
        change: Change | Sequence[Change] | None = None,
        consistency: Consistency | None = None,
    ) -> Model:
        """Open a model and claim a rank. The model is created if it does not exist.

        [`Spec`][paramserver.Spec] documents the arguments that describe the model itself. They are not listed here.

        Args:
            name: 1 to 200 printable characters. It is not a path.
            tensors: A `Spec`, or a mapping from names to shapes or to arrays of those shapes. You may pass None if the
                model already exists, if it consists only of `tables`, or if `initial` is a mapping.
            rank: The rank that this handle pushes as, from 0. In elastic training and ASP, `"any"` claims the rank
                of the session file or of the launcher, or else a free rank.
                If None, the handle only reads. It then follows changes of the model, and is closed when you drop it.
            initial: The initial weights by name, or a function that returns them. The function runs on its own thread,
                within `timeout`. Only the first client's values are used, and a synchronous rank warns if its own
                differ. If None, the call waits until another client has sent them. If the sending client fails, a model
                with a different spec may take the name.
            codec: The encoding of this handle's gradients: `"fp32"`, `"bf16"`, `"fp16"`, or the lossy `"int8"` and
                `"topk"`, which use error feedback. The servers sum in float32.
            weights_codec: The encoding of the weights that this handle receives. The servers keep float32.
            clip_norm: Scale this rank's gradient down to this Euclidean norm before sending it.
            reject_norm: Raise `NormTooLarge` if the norm of this rank's gradient is greater.
            frozen: Names of tensors for which this handle pushes no gradients. Their weights and optimizer state stay
                unchanged while all ranks freeze them.
            timeout: Seconds. The default is the client's timeout.
            max_grad_norm: The servers clip the mean gradient of all ranks to this global norm, and `Model.grad_norm`
                reports the norm. All ranks must pass the same value. The model does not store it, so you can add,
                change or remove it whenever you open the model.
            initial_rows: Pretrained rows for a new model, by table: a pair of integer keys and their rows of shape
                `keys.shape + (dim,)`, a function that returns an iterator of such pairs, or the path of a safetensors,
                Parquet or CSV file. They are used only if this client's `initial` is used. All other keys start from
                the table's random values. The path of an export, in place of the mapping, supplies all its tables.
            local_update: Receive each block's sum as soon as it is complete, and repeat the servers' update on this
                worker instead of downloading the weights. The results are bit-identical, and the worker keeps a copy of
                the optimizer state. It needs synchronous training.
            change: A `Change`, or a list of them, oldest first. Once the old workers have stopped, one client with
                `initial` applies those that the model has not had, within `timeout`. The others wait.
            consistency: For a handle without a rank, the level of every pull and lookup that names neither a level nor
                an exact version. With `ALLOW_STALE` and only a name, the model also opens without a majority.

        Returns:
            A handle, once the model has its initial weights and the rank is claimed.

        Raises:
            SpecMismatch: The model exists with a different spec. A different `max_rows` of a table is not a mismatch,
                and the higher value applies.
            FailedPrecondition: Another client created the model without `initial_rows`.
            NotFound: `tensors` is None and the model does not exist.
            RankTaken: Another session holds the rank. If its process ran on this machine under the default name and
                has exited, the call first waits for the lease to end.
            ResourceExhausted: No rank is free.
            InvalidArgument: An argument is invalid.
            DeadlineExceeded: The call timed out.
        """
        given = given_fields(
            optimizer=optimizer,
            ranks=ranks,
            mode=mode,
            reduction=reduction,
            non_finite=non_finite,
            block_bytes=block_bytes,
            log_codec=log_codec,
            param_groups=param_groups,
            buffers=buffers,
            tables=tables,
        )
        return self._calls.result(
            self._start_model(
                name,
                tensors,
                given,
                rank,
                initial,
                codec,
                weights_codec,
                Norms(clip_norm, reject_norm),
                frozen,
                timeout,
                max_grad_norm,
                initial_rows,
                local_update,
                change,
                consistency,
            )
        )

    def _start_model(
        self,
        name: str,
        tensors: Shapes | Spec | None,
        given: dict[str, Any],
        rank: Rank | None,
        initial: Initial | None,
        codec: str | Codec | GradientCodec,
        weights_codec: str | Codec,
        norms: Norms,
        frozen: Collection[str],
        timeout: float | None,
        max_grad_norm: float | None = None,
        initial_rows: InitialRows | None = None,
        local_update: bool = False,
        change: Change | Sequence[Change] | None = None,
        consistency: Consistency | None = None,
    ) -> Future[Model]:
        self._calls.check()
        if consistency is not None:
            check_consistency(consistency)
            if rank is not None:
                raise InvalidArgument("both rank and consistency", "omit consistency: a worker reads for its own step")
        check_initial(initial)
        if tensors is None and isinstance(initial, Mapping) and initial:
            tensors = shapes_of(initial)
        plan = StepPlan(max_grad_norm=checked_norm(max_grad_norm))
        if max_grad_norm is not None and (tensors is not None or "tables" in given) and not isinstance(tensors, Spec):
            given = {"param_groups": (), **given}  # Release 0.12.0 can clip only a model that is stored with groups.
        spec = spec_asked_for(name, tensors, given, initial)
        if spec is not None and ((mode := spec.named(name).mode).asynchronous or mode is StoredMode.ROUNDS):
            plan_of(spec.named(name), plan, None)  # Reject invalid arguments before the model is created.
        if spec is not None:
            check_local_update(spec.named(name), local_update)
        if spec is not None and not spec.tensors and initial is None:
            initial = {}
        changes = declared(change)
        initial_rows = with_files_opened(initial_rows, () if spec is None else spec.tables)
        check_initial_rows(initial_rows, () if spec is None else spec.tables, with_initial=initial is not None)
        push, back = gradient_codec_of("codec", codec), codec_of("weights_codec", weights_codec)
        if rank is not None:
            check_rank(rank, spec.named(name) if spec is not None else None)
        handle = Handle(name, self._calls, self, plan)
        handle.consistency = consistency
        model = Model(handle, self._forget_model)
        aside = Caller(initial, initial_rows).in_thread
        initializer = Initializer(
            network=self._network,
            cluster=self._cluster,
            routes=self._routes,
            catalogue=self._catalogue,
            aside=aside,
            rows=initial_rows,
        )

        editor = RowEditor(self._network, self._cluster, self._routes, self._catalogue)
        changer = ModelChanger(editor, self._saver, self._trains, changes, aside)

        def judged(layout: Layout) -> None:
            plan_of(layout.spec, plan, None)
            if frozen:
                GradientPreparer(layout, push, norms, frozen)

        async def work() -> Model:
            if spec is not None:
                # A model without tensors needs no `initial`, so every rank has one. Rank 0 has the rows of new tables.
                own = initial if spec.tensors or rank in (0, None, "any") else None
                create = partial(self._creator.opened, spec, name, initial, initializer, judged, changes)
                described = await changer.opened(spec.named(name), own, initial_rows or {}, create)
                if isinstance(rank, int):
                    await initializer.warn_if_ignored(described, initial, rank)
            else:
                if consistency is not None and consistency.optional:
                    described = await self._catalogue.describe_for_reading(name, timeout or self.timeout)
                else:
                    described = await self._catalogue.describe(name)
                check_trained(described.spec)
                check_local_update(described.spec, local_update)
                if rank is not None:
                    check_rank(rank, described.spec)
                described = await initializer.run(described, None)
            if rank != "any":
                return await opened(described)
            # The session file or the launcher names the rank that this program held before a restart. Several handles
            # of the model may be opening concurrently, so the lock ensures that only one of them regains that rank.
            async with self._opening.setdefault(described.model, asyncio.Lock()):
                return await opened(described)

        async def opened(described: Description) -> Model:
            first = rank == "any" and not self._is_open(name)
            before = self._file.rank_in(name) if first and self._file is not None else None
            launched = launched_rank() if first else None
            try:
                await handle.open(
                    described,
                    rank,
                    before=before,
                    launched=launched,
                    timeout_s=timeout or self.timeout,
                    norms=norms,
                    frozen=frozen,
                    new_reader=lambda generation: self._new_reader(generation, self._catalogue, back),
                    codec=push,
                    local_update=local_update,
                )
                if first and model.rank is not None:
                    clocks, has_session = handle.engine.clocks, self._file is not None
                    any_rank.report(described, model.rank, before, launched, clocks, has_session=has_session)
                if rank is not None or described.spec.mode is StoredMode.ROUNDS:
                    await self._join_job(described)
                components(model).rounds.has_grace = has_grace(spec)
                if self._file is not None and model.rank is not None:
                    await asyncio.to_thread(self._file.note, name, model.rank)
            except asyncio.CancelledError:
                # The call was cancelled, so the caller never receives this handle. Close it without releasing the rank.
                # The session keeps the rank and can claim it again immediately.
                await handle.following.close(release=False)
                raise
            if rank is None:
                self._add_reader(model, handle)
            else:
                with self._lock:
                    self._models.append(model)
            return model

        def why() -> str:
            unreachable = listed(self._watchers.unreachable(), ", ")
            state = changer.state or initializer.state
            known = (state, self._catalogue.problem, unreachable and f"nodes {unreachable} unreachable")
            return "; ".join(part for part in known if part)

        budget = self._calls.budget(timeout, what := f"model {name!r}")
        if rank is None and spec is None and consistency is None:
            budget.advice = STALE_ADVICE
        return self._calls.start_within(work(), budget, what, why)

    def _new_reader(self, described: Description, catalogue: Catalogue, weights_codec: Codec) -> Reader:
        return Reader(
            network=self._network,
            cluster=self._cluster,
            routes=self._routes,
            watchers=self._watchers,
            catalogue=catalogue,
            model=described,
            weights_codec=weights_codec,
            replicas=self._replicas,
        )

    def _add_reader(self, model: Model, handle: Handle) -> None:
        """Track a handle without a rank, but do not keep it alive unless it joins the rounds of its model."""
        number, reference = next(self._reader_numbers), weakref.ref(model)

        def keep() -> None:
            with self._lock:
                if (joining := reference()) is not None and self._readers.pop(number, None) is not None:
                    self._models.append(joining)

        handle.before_joining = keep
        handle.close_when_dropped()
        with self._lock:
            self._readers[number] = handle

    def _trains(self, model: Description) -> bool:
        return any(one.rank is not None and one._reader.model.model == model.model for one in list(self._models))

    def _is_open(self, name: str) -> bool:
        same = composed(name)
        with self._lock:
            return any(composed(one.name) == same and one.rank is not None for one in self._models)

    # --- closing

    def close(self, *, release: bool = True) -> None:
        """Close all models and the connection. Other threads that wait for a step get `OutcomeUnknown`.

        It first waits up to 10 s for pushes that you have not waited for, unless an exception is being handled.
        A second call does nothing, and neither does a call in a forked child.

        Args:
            release: Release the ranks and locks now. Otherwise they become free when their leases expire, and pushes
                that you have not waited for are abandoned.

        Raises:
            OutcomeUnknown: Such a push has failed or is unfinished. The client is closed nevertheless.
            FailedPrecondition: It was called from a callback of this client.
        """
        self._close(release, sys.exception())

    def _close(self, release: bool, error: BaseException | None) -> None:
        if not self._calls.own_process:
            return
        if self._calls.thread.inside:
            raise FailedPrecondition("close() in a callback of the client", "close the client from another thread")
        try:
            if release:
                finish_pushes([components(model).steps for model in list(self._models)], error)
        finally:
            self._disconnect(release)

    def _disconnect(self, release: bool) -> None:
        with self._lock:
            if self._calls.closed:
                return
            self._calls.closed = True
            models, self._models = self._models, []
            readers = [handle for handle in self._readers.values() if not handle.closed]
        self._forget()
        if release:
            self._release_locks()
        for model in models:
            # If closing one model times out, close the remaining models without waiting for the servers.
            release = components(model).steps.close(release) and release
        for handle in readers:
            handle.close(release=False)
        try:
            self._calls.thread.submit(self._shut()).result(CLOSE_TIMEOUT_S)
        except ParameterServerError, TimeoutError:
            pass  # Any connection that is still open closes when the process exits.
        self._calls.thread.stop()
        if self._file is not None:
            self._file.close()

    async def _shut(self) -> None:
        if hasattr(self, "_watchers"):
            await self._watchers.close()
        if hasattr(self, "_network"):
            await self._network.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._close(True, error)

    def _forget_model(self, model: Model) -> None:
        with self._lock:
            if model in self._models:
                self._models.remove(model)


async def _value[T](function: Callable[[], T]) -> T:
    return function()
