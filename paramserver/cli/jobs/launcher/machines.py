"""Defines the launcher's flags for jobs on several machines, and determines this machine's role in the job.

This module is imported before the flags are checked, so it must not import slow modules.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from typing import NamedTuple

from paramserver.cli import flags
from paramserver.cli.flags import Flag
from paramserver.cli.text import escape

PORT = 7101
RANKS_MAX, WORKERS_MAX = 1024, 64
SECRET = "PARAMSERVER_SECRET"
SECRET_BYTES_MIN, SECRET_BYTES_MAX = 16, 4096
_MAKE_SECRET = "create one with: (umask 077; openssl rand -hex 32 > secret)"


def _hosts(text: str) -> tuple[str, ...]:
    """Parse hosts separated by commas or whitespace, such as the output of `scontrol show hostnames`."""
    names = text.replace(",", " ").split()
    if any("[" in name[1:] for name in names):
        raise ValueError('expected single hosts; expand the ranges with "$(scontrol show hostnames)"')
    return flags.endpoints(",".join(f"{one}:{PORT}" if ":" not in one or one[-1] == "]" else one for one in names))


def worker_count(text: str) -> int:
    """Parse a number of workers, or one of torchrun's words."""
    if text not in ("auto", "cpu", "gpu", "xpu"):
        return int(flags.integer(1, WORKERS_MAX)(text))
    from paramserver.cli.jobs.launcher import gpus

    devices = 0 if text == "cpu" else gpus.count(text)
    if not devices and text in ("gpu", "xpu"):
        raise ValueError(f"no {text.upper()} is visible on this machine")
    return min(WORKERS_MAX, devices or len(os.sched_getaffinity(0)))


def _job_id(text: str) -> str:
    if not text.isprintable() or not 1 <= len(text) <= 150:
        raise ValueError("expected 1 to 150 printable characters")
    return flags.name_value(text)


FLAGS = tuple(flag._replace(section="several machines") for flag in (
    Flag("--nnodes", "number of machines [from Slurm's job step, or the number of --hosts, or 1]",
         flags.integer(1, RANKS_MAX), metavar="N", environment="PET_NNODES"),
    Flag("--node-rank", "this machine's number, from 0 [SLURM_NODEID, or Kubernetes' JOB_COMPLETION_INDEX]",
         flags.integer(0, RANKS_MAX - 1), metavar="K", environment="PET_NODE_RANK"),
    Flag("--rdzv-id", "a name that distinguishes jobs on the same servers", _job_id, "job", "NAME",
         environment="PET_RDZV_ID"),
    Flag("--hosts", "with --local-servers: the machines that also run a server, in the order of their node ranks "
         f"[port {PORT}]", _hosts, metavar="HOST[:PORT],..."),
    Flag("--secret-file", f"with --hosts: the secret from which every machine derives its TLS certificates [{SECRET}]",
         flags.path, metavar="FILE"),
    Flag("--no-tls", "with --hosts: use neither authentication nor encryption; only for trusted networks"),
    Flag("--join-timeout", "how long to wait for DNS and the servers, and at the end for a missing machine",
         flags.number(1, 86_400), 600.0, "SECONDS"),
))  # fmt: skip


class MachineRole(NamedTuple):
    """This machine's role in the job. As in torchrun, a node is a machine, and its node rank counts from 0."""

    nodes: int
    node_rank: int
    workers: int
    job_id: str
    join_timeout_s: float
    hosts: tuple[str, ...] = ()
    """The server addresses from --hosts. The launcher with node rank K runs the server at `hosts[K]`."""
    secret: bytes | None = None
    awaits_opening: bool = False
    """True if `join_timeout_s` is the default, which does not run while the cluster is closed."""


def read(values: flags.Values, problems: list[str]) -> MachineRole:
    """Determine this machine's role from the flags and the environment, and append any errors to `problems`.

    This also removes the secret from the environment, so that workers do not inherit it.
    """
    hosts, environment = values["hosts"] or (), os.environ
    workers = values["workers"] if "workers" in values.given else values["nproc_per_node"] or 1
    alone = values["local_servers"] and not hosts
    nodes = values["nnodes"] or (0 if alone else _slurm_nodes(environment)) or len(hosts) or 1
    node_rank = values["node_rank"]
    if node_rank is None and nodes > 1:
        names = ("JOB_COMPLETION_INDEX", *(("SLURM_NODEID",) if "SLURM_STEP_NUM_NODES" in environment else ()))
        node_rank = next((int(environment[name]) for name in names if environment.get(name, "").isdecimal()), None)
        if node_rank is None:
            problems.append(f"--node-rank is missing: give each of the {nodes} machines its own number, from 0")
    if (node_rank or 0) >= nodes:
        problems.append(f"node rank {node_rank} on {socket.gethostname()} is not below --nnodes {nodes}")
    if not (values["process_group"] or values["restart_together"]) and nodes * workers > RANKS_MAX:
        problems.append(
            f"{nodes} machines with {workers} workers exceed the limit of {RANKS_MAX} ranks; use --process-group"
        )
    if values["restart_together"] and values["process_group"]:
        problems.append("--restart-together conflicts with --process-group, which forms one group per machine")
    if alone and nodes > 1:
        problems.append("--local-servers on several machines needs --hosts, so that the machines share one cluster")
    if len(hosts) > nodes:
        problems.append(f"--hosts lists {len(hosts)} hosts, but --nnodes is {nodes}")
    if hosts and not values["local_servers"]:
        problems.append("--hosts needs --local-servers DIR, the directory for this machine's server")
    if not hosts:
        problems += [f"{flag} needs --hosts" for flag in ("--secret-file", "--no-tls") if _given(values, flag)]
    elif values["no_tls"] and values["secret_file"]:
        problems.append("--no-tls conflicts with --secret-file")
    secret = _secret(values["secret_file"], problems) if hosts and not values["no_tls"] else None
    environment.pop(SECRET, None)
    timeout_s, is_default = values["join_timeout"], "join_timeout" not in values.given
    return MachineRole(nodes, node_rank or 0, workers, values["rdzv_id"], timeout_s, hosts, secret, is_default)


def _given(values: flags.Values, flag: str) -> bool:
    return flag.removeprefix("--").replace("-", "_") in values.given


def _slurm_nodes(environment: Mapping[str, str]) -> int:
    """Return the number of machines in the current Slurm job step, if it runs one task per machine. Otherwise return 0.

    The result is also 0 if a batch script started the launcher without `srun`, because there is no step.
    """
    nodes = environment.get("SLURM_STEP_NUM_NODES", "")
    return int(nodes) if nodes.isdecimal() and nodes == environment.get("SLURM_STEP_NUM_TASKS") else 0


def _secret(path: str | None, problems: list[str]) -> bytes:
    source, secret = SECRET, os.fsencode(os.environ.get(SECRET, ""))
    if path is not None:
        source = f"--secret-file '{escape(path)}'"
        try:
            with open(path, "rb") as file:
                secret = file.read(SECRET_BYTES_MAX + 1)
        except OSError as error:
            problems.append(f"{source} on {socket.gethostname()}: {error.strerror}")
            return b""
    elif not secret:
        problems.append(f"--hosts needs the same secret on every machine, in --secret-file or {SECRET}; {_MAKE_SECRET}")
        return b""
    if len(secret) > SECRET_BYTES_MAX or len(secret.strip()) < SECRET_BYTES_MIN:
        problems.append(f"{source}: expected {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} bytes; {_MAKE_SECRET}")
    return secret.strip()
