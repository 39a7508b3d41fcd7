"""Creates the gloo groups of a run, which never interfere with the script's collective calls (J14 bounded-waits)."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.net.interfaces import GLOO_INTERFACE, address_towards, gloo_settings, host_of
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.common.process_group import TorchGroup
from paramserver.worker.api.client.client import Client
from paramserver.worker.environment import SERVERS, rank_from_environment

_UPLOAD_TIMEOUT = timedelta(days=1)
"""One rank's upload may take far longer than another's. Each rank notices when its own upload stalls."""
_RELEASE = "0.13"
"""Change this when the ranks' collective calls change, because ranks with different calls would hang."""


def create(
    settings: Mapping[str, Any], servers: str | Sequence[str] | Client | None, timeout: float
) -> tuple[TorchGroup, TorchGroup, Any]:
    """Return the groups for captures and for uploads, and the process group for votes, which a single rank lacks.

    Ranks wait for each other's script only in a vote, which therefore has the timeout of the script's process group.
    During a capture, they may also wait for `timeout` seconds while one of them calls the servers.
    """
    if not (dist.is_available() and dist.is_initialized()):
        if (ranks := rank_from_environment(None, None)[1]) > 1:
            raise FailedPrecondition(
                f"the job has {ranks} ranks, but no process group",
                "call torch.distributed.init_process_group before Run, and launch with --restart-together",
            )
    elif dist.get_world_size() > 1:
        if dist.get_backend() == "paramserver":
            raise InvalidArgument("Run does not work with the paramserver backend", "use nccl or gloo")
        world = TorchGroup(dist.group.WORLD)
        world.agree("Run", {"the release of paramserver": _RELEASE, **settings}, timeout)
        script = internals.timeout_of(dist.group.WORLD)
        added = _interface(world, servers, timeout)
        os.environ.update(added)
        try:
            limits = script + timedelta(seconds=timeout), _UPLOAD_TIMEOUT, script
            groups: list[Any] = [dist.new_group(backend="gloo", timeout=one) for one in limits]
        finally:
            for name in added:
                del os.environ[name]
        captures, uploads, votes = groups
        return TorchGroup(captures), TorchGroup(uploads), votes
    return TorchGroup(None), TorchGroup(None), None


def _interface(world: TorchGroup, servers: str | Sequence[str] | Client | None, timeout: float) -> dict[str, str]:
    """Return the variable that makes gloo use the interface that reaches the other ranks, unless it is already set."""
    if isinstance(servers, Client):
        servers = list(servers.nodes.values())
    servers = servers or os.environ.get(SERVERS, "")
    endpoints = servers.split(",") if isinstance(servers, str) else servers
    master = internals.store_host(dist.group.WORLD)
    own = address_towards([master] if master else (host_of(str(one).strip()) for one in endpoints if one))
    # The machine of rank 0 may know its own name only as a loopback address, so it needs the address of another rank.
    others = [one.decode() for one in world._meet("Run's groups", own.encode(), timeout) if one]
    return {} if GLOO_INTERFACE in os.environ else gloo_settings([own] if own else others)
