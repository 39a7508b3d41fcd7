"""`paramserver server`: one node of a cluster.

Owns how a `NodeConfig` is made from flags. Invariant: before all flags and the configuration were checked, and their
problems reported together, nothing is bound or written, and nothing is imported that starts something. Problems that
show only later, such as a port that is taken or a folder of another node, `paramserver.server.process` reports before
it serves.
"""

from __future__ import annotations

import argparse
import contextlib
import re
from pathlib import Path

from paramserver.cli import blas, codes, flags, paths, settings
from paramserver.cli.flags import Flag, Told

DESCRIPTION = """\
Run one node. The first start of a cluster needs all members up once; afterwards a majority of them is enough.
Prints one line `ready node=... address=... cluster=...` on standard output when it serves; logs go to standard
error."""
EPILOG = """\
example, in three terminals (N = 1, 2, 3):
  paramserver server --node N --data-dir data/N \\
    --members 1=127.0.0.1:7101,2=127.0.0.1:7102,3=127.0.0.1:7103

a fourth, later; the member list stays what the cluster was begun with:
  paramserver server --node 4 --join 127.0.0.1:7104 --data-dir data/4 \\
    --members 1=127.0.0.1:7101,2=127.0.0.1:7102,3=127.0.0.1:7103
  paramserver node add 4=127.0.0.1:7104 --servers 127.0.0.1:7101

each flag is also a key of the file that --config names, without its dashes in front, and a variable such as
PARAMSERVER_DATA_DIR; a flag counts more than its variable, and that more than the file
"""
_MS = 3_600_000
GROUPS_MAX = 256
"""As in catalogue.bootstrap, which is not imported for a command's help."""
_BYTES = 2**40
FLAGS = (
    Flag("--config", "a file in TOML that sets what flags do not", flags.path, metavar="FILE"),
    Flag("--check-config", "say all that is wrong with the configuration, and start nothing"),
    Flag("--node", "this server's number in --members", flags.integer(1, 65535), metavar="N", required=True),
    Flag("--members", "all servers, the same list on each", flags.members, metavar="1=HOST:PORT,...", required=True),
    Flag("--data-dir", "this node's folder, made when missing", flags.path, metavar="DIR", required=True),
    Flag(
        "--join",
        "this server's address, if it comes after the cluster was begun (or with an empty folder): it waits "
        "until `paramserver node add` or `replace` admits it",
        flags.endpoint,
        metavar="HOST:PORT",
    ),
    Flag(
        "--groups",
        "data groups, over which models are spread; the same on each server, and for good [one a member]",
        flags.integer(1, GROUPS_MAX),
        metavar="N",
    ),
    Flag("--token", "sets clusters with the same members apart", flags.name_value, metavar="TEXT"),
    Flag("--listen", "address to bind, if not the one in --members", flags.endpoint, metavar="HOST:PORT"),
    Flag(
        "--peer-listen",
        "address to bind for what nodes say to each other [any free port beside --listen]",
        flags.endpoint,
        metavar="HOST:PORT",
    ),
    Flag(
        "--lane-listen",
        "address to bind for the connections on which workers' gradients and weights travel [any free port beside "
        "--listen]",
        flags.endpoint,
        metavar="HOST:PORT",
    ),
    Flag(
        "--metrics-listen",
        "address to bind for HTTP: a page that shows the cluster, /metrics for Prometheus, /healthz, /readyz [none]",
        flags.endpoint,
        metavar="HOST:PORT",
    ),
    Flag(
        "--dial",
        "addresses of other nodes at which this one dials another instead, a proxy or a tunnel",
        flags.detours,
        metavar="HOST:PORT=HOST:PORT,...",
    ),
    Flag("--allow-remote", "bind an address that is not loopback although there are no certificates"),
    Flag("--require-tls", "do not start without certificates"),
    Flag(
        "--fault-injection",
        "for tests only: make a Unix socket there by which this server's disk, clock, lanes and interpreter can be "
        "made to fail; only with an address of loopback",
        flags.path,
        metavar="SOCKET",
    ),
    Flag("--heartbeat-ms", "between a leader's heartbeats [50]", flags.integer(1, _MS), metavar="MS"),
    Flag("--election-timeout-ms", "silence before a follower campaigns [300]", flags.integer(1, _MS), metavar="MS"),
    Flag(
        "--prefer-after-ms",
        "how long a group's first server must be well before it leads again; 0: it need not [5000]",
        flags.integer(0, _MS),
        metavar="MS",
    ),
    Flag("--lease-ms", "how long a silent worker keeps its rank [10000]", flags.integer(1, _MS), metavar="MS"),
    Flag(
        "--token-trust-ms",
        "how long access tokens are honoured without word from group 0's leader, which may have revoked them; 0: for "
        "ever [300000]",
        flags.integer(0, _MS),
        metavar="MS",
    ),
    Flag(
        "--durability",
        "when updates are acknowledged: fsync, once a majority has them on disk; replicated, once a majority has "
        "written them: lost when a majority of machines stops at once; the same on all nodes [fsync]",
        flags.text_value,
        metavar="MODE",
    ),
    Flag(
        "--zone",
        "label of where this server stands (a rack, a data centre): workers of the same zone may prefer it for pulls",
        flags.name_value,
        metavar="LABEL",
    ),
    Flag("--segment-bytes", "size of a segment of the log", flags.integer(1, _BYTES), metavar="BYTES"),
    Flag("--snapshot-log-bytes-min", "no snapshot for less log than this", flags.integer(0, _BYTES), metavar="BYTES"),
    Flag(
        "--snapshot-log-bytes-max",
        "a snapshot at the latest for so much log, or the state's size [512 MiB]",
        flags.integer(1, _BYTES),
        metavar="BYTES",
    ),
    Flag("--window-blocks", "blocks of a model summed at once, a group [16]", flags.integer(1, _BYTES), metavar="N"),
    Flag("--window-bytes", "contributions in open sums [256 MiB]", flags.integer(1, _BYTES), metavar="BYTES"),
    Flag(
        "--uncommitted-bytes-max",
        "log of a group that is not committed yet [64 MiB]",
        flags.integer(1, _BYTES),
        metavar="BYTES",
    ),
    Flag(
        "--stream-window-bytes",
        "what may be sent ahead on a stream that is not read [4 MiB]",
        flags.integer(1, _BYTES),
        metavar="BYTES",
    ),
    Flag("--streams-max", "push streams [384]", flags.integer(1, _BYTES), metavar="N"),
    Flag("--pulls-max", "pulls at a time [1536]", flags.integer(1, _BYTES), metavar="N"),
    Flag("--calls-max", "calls and streams of clients at a time [6144]", flags.integer(1, _BYTES), metavar="N"),
    Flag("--connections-max", "connections of clients at a time [1536]", flags.integer(1, _BYTES), metavar="N"),
    Flag(
        "--identity-percent",
        "how much of these four one token may take, or without tokens one certificate or host [67]",
        flags.integer(1, 100),
        metavar="PERCENT",
    ),
    Flag("--pulls-bytes-max", "blocks being written to pulls [256 MiB]", flags.integer(1, _BYTES), metavar="BYTES"),
    Flag(
        "--replies-bytes-max",
        "weights that wait to be written to push streams [256 MiB]",
        flags.integer(1, _BYTES),
        metavar="BYTES",
    ),
    Flag(
        "--reader-timeout-ms",
        "a reader that takes nothing for so long is ended [10000]",
        flags.integer(1, _MS),
        metavar="MS",
    ),
    *flags.TLS,
)
OF_THE_COMMAND = ("config", "check_config")
KEYS = tuple(flag.key for flag in FLAGS if flag.key not in OF_THE_COMMAND)
PLACE = "127.0.0.1:1"
"""Used in place of addresses that could not be read, so that the rest of the configuration is still checked."""


def elsewhere(parsed: argparse.Namespace) -> tuple[dict[str, Told], list[str]]:
    """What the environment and the file say. Raises `UsageProblems` for a file that cannot be read."""
    variables = settings.from_environment([flag for flag in FLAGS if flag.key != "check_config"])
    path = parsed.config or (variables["config"].text if "config" in variables else "")
    if not path or path == flags.NO_VALUE:
        return variables, []
    found, problems = settings.from_file(flags.path(path), [flag for flag in FLAGS if flag.key in KEYS])
    return {**found, **variables}, problems


def run(values: flags.Values, problems: list[str]) -> int:
    blas.one_thread()
    from paramserver.wire.allocator import collect_seldom

    collect_seldom()  # before the imports: they make so many objects that lasting ones were walked again and again
    from paramserver.server.config import NodeConfig
    from paramserver.wire.tls import BadCertificates, from_environment

    files = {flag.key for flag in flags.TLS}
    settings = values.set_ones(key for key in KEYS if key not in files)
    # A missing or invalid value is among the problems already. A valid one in its place lets the others be found, too.
    if "members" not in settings:
        settings["members"] = {settings.get("node", 1): PLACE}
    if "node" not in settings:
        settings["node"] = min(settings["members"])
    settings.setdefault("data_dir", "data")
    with contextlib.suppress(BadCertificates):  # which is among the problems, too
        settings["tls"] = from_environment()
    config = NodeConfig(**settings)
    problems += [in_flags(problem) for problem in config.validate()]
    if values["check_config"]:  # a start finds it out by itself
        problems += paths.no_folder(Path(config.data_dir), "--data-dir")
    flags.raise_problems(problems, "server")
    if values["check_config"]:
        print(f"the configuration of node {config.node} is sound")
        return codes.OK

    from paramserver.server import process

    return process.run(config)


def in_flags(problem: str) -> str:
    """The problem, with the names of flags in place of those of fields."""
    for flag in FLAGS:
        if "_" in flag.key:
            problem = re.sub(rf"(?<![\w-]){flag.key}\b", flag.name, problem)
    return problem
