"""Implements `paramserver server`, which runs one node of a cluster.

This module builds a `NodeConfig` from the flags, the environment and the configuration file, and reports all of their
problems together. Until these checks pass, it binds no port, writes no file and imports no module that starts anything.

Some problems appear only at startup, such as a port that is in use or a data directory that belongs to another node.
`paramserver.server.process` reports those before it serves requests.
"""

from __future__ import annotations

import argparse
import contextlib
import re
from functools import partial
from pathlib import Path

from paramserver.cli import blas, codes, flags, paths
from paramserver.cli.cluster import settings
from paramserver.cli.flags import Flag, FlagDefault
from paramserver.cli.protocol import PROTOCOLS
from paramserver.server import defaults

DESCRIPTION = """\
Run one server (node) of a cluster. All members must be up for the first start; after that, a majority is enough.
The server prints `ready node=... address=... cluster=...` to standard output when it is ready, and logs to standard
error."""
EPILOG = """\
example, in three terminals (N = 1, 2, 3):
  paramserver server --node N --data-dir data/N \\
    --members 1=127.0.0.1:7101,2=127.0.0.1:7102,3=127.0.0.1:7103

add a fourth node later, with the original --members (and --groups, --token and --protocol, if any):
  paramserver server --node 4 --join 127.0.0.1:7104 --data-dir data/4 \\
    --members 1=127.0.0.1:7101,2=127.0.0.1:7102,3=127.0.0.1:7103
  paramserver node add 4=127.0.0.1:7104 --servers 127.0.0.1:7101

or let servers join automatically, all with the same command line:
  paramserver server --join-cluster ps.example.com:7101 --listen 0.0.0.0:7101 --data-dir data --allow-remote
  paramserver cluster init --servers ps.example.com:7101

Each flag is also an environment variable (PARAMSERVER_DATA_DIR) and a key of the --config file (data-dir).
Flags override variables, which override the file.
"""
GROUPS_MAX = 256
"""A copy of the limit in `server.catalogue.bootstrap`. That module must not be imported before the flags are checked.
"""


def _address(name: str, text: str) -> Flag:
    return Flag(name, text, flags.endpoint, metavar="HOST:PORT")


def _ms(name: str, text: str, least: int = 1) -> Flag:
    return Flag(name, text, flags.integer(least, 3_600_000), metavar="MS")


def _bytes(name: str, text: str, least: int = 1) -> Flag:
    return Flag(name, text, flags.integer(least, 2**40), metavar="BYTES")


def _count(name: str, text: str) -> Flag:
    return Flag(name, text, flags.integer(1, 2**40), metavar="N")


def _section(title: str, *members: Flag) -> list[Flag]:
    return [flag._replace(section=title, describe_default=partial(_default, flag)) for flag in members]


def _default(flag: Flag) -> str:
    """Return the flag's default as text for `--help`."""
    value = getattr(defaults, flag.key.upper(), None)
    if not value:
        return ""
    return f"{value}, {value >> 20} MiB" if flag.metavar == "BYTES" and value % 2**20 == 0 else str(value)


COMMON = _section(
    "common",
    Flag("--node", "this server's number in --members", flags.integer(1, 65535), metavar="N", required=True),
    Flag("--members", "the cluster's initial servers, the same on every node", flags.members,
         metavar="1=HOST:PORT,...", required=True),
    Flag("--data-dir", "this node's data directory, created if missing", flags.path, metavar="DIR", required=True),
    Flag("--config", "read settings from this TOML file", flags.path, metavar="FILE"),
    Flag("--check-config", "report all configuration errors and exit"),
    _address("--join", "this server's address, if it joins an existing cluster; it waits until `paramserver node add` "
             "or `node replace` admits it"),
    Flag("--join-cluster", "join the cluster at these addresses automatically, without --node and --members; a DNS "
         "name stands for all of its hosts; this server's address is --listen, unless --join gives another",
         flags.endpoints, metavar="HOST:PORT,..."),
    Flag("--groups", "number of data groups that models are sharded over; the same on every node, and permanent "
         "[one per member]", flags.integer(1, GROUPS_MAX), metavar="N"),
    Flag("--grow-to", "without --groups: give a new cluster enough groups to grow to this many servers; an existing "
         "cluster keeps its groups", flags.integer(1, GROUPS_MAX), metavar="N"),
    Flag("--replicas", "replicas per group: 3 survive one failure, and 5 survive two; the same on every node; once "
         "the cluster has recorded a number, only `paramserver cluster replicas` changes it [3]", flags.replica_count,
         metavar="N"),
    Flag("--protocol", "consensus protocol, raft or paxos; the same on every node, and permanent",
         flags.choice(*PROTOCOLS), metavar="NAME"),
    Flag("--cluster-name", "a name by which servers, workers and commands tell this cluster from others; the data "
         "directory keeps it", flags.name_value, metavar="NAME"),
    Flag("--token", "a name that distinguishes clusters with the same --members; not an access token",
         flags.name_value, metavar="TEXT"),
    Flag("--durability", "acknowledge an update once a majority has synced it to disk (fsync), or has only written it "
         "(replicated, which can lose updates if a majority of machines fails at once); the same on every node",
         flags.text_value, metavar="MODE"),
    Flag("--zone", "this server's location, such as a rack; healing puts a group's replicas into "
         "different zones, and workers can prefer their own zone for pulls",
         flags.name_value, metavar="LABEL"),
    Flag("--machine", "a name that the servers of one machine share, for sandboxes that hide the kernel's boot ID; "
         "healing puts a group's replicas on different machines [the boot ID]", flags.text_value, metavar="NAME"),
    Flag("--heal-after", "move the replicas of a server that has been down, cut off or unfit for this long; 0 turns "
         "healing off, including the rebuilding of a server that returns empty; the same on every node",
         flags.integer(0, 10**9), metavar="SECONDS"),
    Flag("--start-closed", "make workers wait until `paramserver backup restore` or `cluster open`; affects only a new "
         "cluster, which is closed if any of its servers has this flag"),
    _address("--listen", "address to bind [this node's address in --members]"),
    _address("--peer-listen", "address to bind for traffic between nodes [a free port on the host of --listen]"),
    _address("--lane-listen", "address to bind for workers' data connections (lanes), which carry gradients and "
             "weights [a free port on the host of --listen]"),
    _address("--metrics-listen", "address to bind for HTTP: the monitoring page, /metrics, /healthz and /readyz [off]"),
    Flag("--dial", "reach other nodes through a proxy or tunnel, as NODE_ADDRESS=PROXY_ADDRESS", flags.detours,
         metavar="HOST:PORT=HOST:PORT,..."),
)  # fmt: skip
SECURITY = _section(
    "security",
    Flag("--require-tls", "fail to start without certificates"),
    Flag("--allow-remote", "allow binding a non-loopback address without TLS; only for trusted networks"),
    Flag("--same-user", "on loopback, admit only the processes of the user who runs this server"),
    _ms("--token-trust-ms", "how long to accept access tokens while cut off from the metadata group's leader, which "
        "may have revoked them; 0 means no limit", 0),
    Flag("--identity-percent", "share of the stream, pull, call and connection limits that one token (or else one "
         "certificate or host) may use", flags.integer(1, 100), metavar="PERCENT"),
    Flag("--fault-injection", "for tests on loopback only: create a Unix socket for injecting disk, clock, connection "
         "and interpreter faults", flags.path, metavar="SOCKET"),
)  # fmt: skip
TUNING = _section(
    "tuning",
    _ms("--heartbeat-ms", "interval between a leader's heartbeats"),
    _ms("--election-timeout-ms", "how long a follower waits for its leader before starting an election"),
    _ms("--prefer-after-ms", "how long a group's preferred node must be healthy before it leads again; 0 disables "
        "this", 0),
    Flag("--slowdown-max", "training waits for a server that is at most this many times slower than the others, "
         "and leaves a slower one behind; 1 never waits", flags.number(1, 2**40), metavar="N"),
    _ms("--lease-ms", "how long an unresponsive worker keeps its rank"),
    _ms("--reader-timeout-ms", "disconnect a client that reads no pending response for this long"),
    _bytes("--segment-bytes", "size of a write-ahead log segment"),
    _bytes("--volume-bytes", "space that the data directory may use, for a limit that the server cannot see, such as "
           "the sizeLimit of a Kubernetes volume; 0 means all that the volume grants", 0),
    _bytes("--snapshot-log-bytes-min", "minimum log growth between snapshots", 0),
    _bytes("--snapshot-log-bytes-max", "log growth that forces a snapshot, but at least three times the state; "
           "with a value below the default, at least the state"),
    _count("--window-blocks", "blocks within which a push must begin to be summed, per model and group"),
    _bytes("--window-bytes", "maximum gradient data in incomplete sums"),
    _bytes("--uncommitted-bytes-max", "maximum uncommitted log per group"),
    _bytes("--stream-window-bytes", "flow-control window of each stream"),
    _count("--streams-max", "maximum open push streams"),
    _count("--pulls-max", "maximum concurrent pulls"),
    _count("--calls-max", "maximum concurrent client calls and streams"),
    _count("--connections-max", "maximum client connections"),
    _bytes("--pulls-bytes-max", "maximum weights queued for pulls"),
    _bytes("--replies-bytes-max", "maximum weights queued for push streams"),
)  # fmt: skip
FLAGS = (*COMMON, *flags.TLS, *SECURITY, *TUNING)
OF_THE_COMMAND = ("config", "check_config")
KEYS = tuple(flag.key for flag in FLAGS if flag.key not in OF_THE_COMMAND)
PLACE = "127.0.0.1:1"
"""A placeholder for a missing or invalid address, so that the rest of the configuration can still be checked."""


def elsewhere(parsed: argparse.Namespace) -> tuple[dict[str, FlagDefault], list[str]]:
    """Return the settings from the environment and the --config file, and the problems with the file's keys.

    Raises `UsageProblems` if the file cannot be read.
    """
    variables = settings.from_environment([flag for flag in FLAGS if flag.key != "check_config"])
    path = parsed.config or (variables["config"].text if "config" in variables else "")
    if not path or path == flags.NO_VALUE:
        return variables, []
    found, problems = settings.from_file(flags.path(path), [flag for flag in FLAGS if flag.key in KEYS])
    return {**found, **variables}, problems


def adjust(known: tuple[Flag, ...], parsed: argparse.Namespace) -> tuple[Flag, ...]:
    """Make --node and --members optional if any source sets --join-cluster."""
    if parsed.join_cluster is None and "join_cluster" not in elsewhere(parsed)[0]:
        return known
    return tuple(flag._replace(required=False) if flag.key in ("node", "members") else flag for flag in known)


def run(values: flags.Values, problems: list[str]) -> int:
    blas.one_thread()
    from paramserver.common.allocator import collect_seldom

    # Reduce garbage collection before the imports below. They create so many objects that the collector would otherwise
    # scan the long-lived objects repeatedly.
    collect_seldom()
    from paramserver.net.tls import BadCertificates, from_environment
    from paramserver.server.config import NodeConfig

    files = {flag.key for flag in flags.TLS}
    settings = values.set_ones(key for key in KEYS if key not in files)
    # A missing or invalid required flag is already in `problems`. Substitute a valid value, so that `validate` can find
    # the remaining problems.
    if "join_cluster" not in settings:
        settings.setdefault("members", {settings.get("node", 1): PLACE})
        settings.setdefault("node", min(settings["members"]))
    settings.setdefault("data_dir", "data")
    with contextlib.suppress(BadCertificates):  # this error is already in `problems`
        settings["tls"] = from_environment()
    config = NodeConfig(**settings)
    problems += [in_flags(problem) for problem in config.validate()]
    # A server normally detects an unusable --data-dir when it opens the directory. With --check-config, the directory
    # is never opened, so check the path here.
    if values["check_config"]:
        problems += paths.no_folder(Path(config.data_dir), "--data-dir")
    flags.raise_problems(problems, "server")
    if values["check_config"]:
        print(f"the configuration of {f'node {config.node}' if config.node else 'this server'} is valid")
        return codes.OK

    from paramserver.server import process

    return process.run(config)


def in_flags(problem: str) -> str:
    """Replace field names in a message with flag names, such as `data_dir` with `--data-dir`."""
    for flag in FLAGS:
        if "_" in flag.key:
            problem = re.sub(rf"(?<![\w-]){flag.key}\b", flag.name, problem)
    return problem
