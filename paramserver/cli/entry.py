"""Runs the subcommand named on the command line, and turns its errors into a message, a hint and an exit code.

A module that could start a thread or a process is imported only after all flags have been checked. Users see no
traceback unless they set `PARAMSERVER_TRACEBACK=1`. Every command imports this module at startup, so it must not import
slow modules.
"""

from __future__ import annotations

import argparse
import errno
import importlib
import io
import os
import sys
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, NoReturn, Protocol

from paramserver.cli import codes, flags, output
from paramserver.cli.codes import CommandError, UsageProblems
from paramserver.cli.text import escape

OF_PATHS = (
    errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.EACCES, errno.EPERM, errno.EROFS, errno.ENAMETOOLONG, errno.ELOOP,
    errno.EDQUOT, errno.EFBIG, errno.EEXIST, errno.ENXIO, errno.ESTALE,
)  # fmt: skip
"""The OS errors that a bad path from the user can cause. They are not reported as bugs."""
LINUX_ONLY = (
    "server", "demo", "launch", "chaos run", "chaos compare", "chaos soak", "sim run", "sim replay", "wal verify",
    "wal dump", "wal accept-loss", "snapshot verify", "check-gpu", "rehearse",
)  # fmt: skip
"""Commands that use the server's storage code or Linux process supervision."""
DNS_TIMEOUT_S = 10.0
"""How long a command without --timeout waits for a name. One silent name server takes 5 s."""
PROBLEMS_MAX = 10
"""The maximum number of problems to print. A generated file may repeat the same mistake on every line."""


class Command(NamedTuple):
    """An entry in the list of subcommands. `name` has one or two words, such as "status" or "node add".

    `module` is imported only when the subcommand runs. If a module defines several subcommands, the form
    "module:ATTRIBUTE" selects one.
    """

    name: str
    help: str
    module: str


SECTIONS = {
    "Try it and train": (
        Command(
            "demo",
            "train on a local cluster, kill a server and a worker, and verify the result",
            "paramserver.cli.lab.demo",
        ),
        Command(
            "launch", "run N copies of a training script and restart those that fail", "paramserver.cli.jobs.launch"
        ),
        Command("worker", "train a bundled network as one rank", "paramserver.cli.jobs.worker"),
        Command(
            "rehearse", "check that a training script resumes exactly after kills", "paramserver.cli.jobs.rehearse"
        ),
        Command("check-gpu", "check that PyTorch and CuPy train correctly on a GPU", "paramserver.cli.jobs.check_gpu"),
    ),
    "Set up a cluster": (
        Command("plan", "estimate the servers, memory and disk that a model needs", "paramserver.cli.cluster.plan"),
        Command("certs create", "create a CA and certificates for mutual TLS", "paramserver.cli.cluster.certs"),
        Command("server", "run one server of a cluster", "paramserver.cli.cluster.server"),
        Command(
            "cluster init",
            "found a cluster on servers that wait with --join-cluster",
            "paramserver.cli.cluster.founding:INIT",
        ),
        Command("token create", "create an access token", "paramserver.cli.cluster.tokens:CREATE"),
        Command("token list", "list the access tokens", "paramserver.cli.cluster.tokens:LIST"),
        Command("token revoke", "revoke an access token", "paramserver.cli.cluster.tokens:REVOKE"),
    ),
    "Check a cluster": (
        Command("status", "show health, models, runs, nodes and groups", "paramserver.cli.cluster.status"),
        Command("health", "exit with 0 only if every group can commit writes", "paramserver.cli.cluster.health"),
        Command("bench", "measure the lookups, updates and dense steps per second", "paramserver.cli.lab.bench"),
    ),
    "Manage models and tables": (
        Command("model list", "list the models and runs", "paramserver.cli.models.models:LIST"),
        Command("model show", "show one model in detail", "paramserver.cli.models.models:SHOW"),
        Command(
            "model rounds", "list the workers that contributed to each round", "paramserver.cli.models.models:ROUNDS"
        ),
        Command("model versions", "list the kept versions of a Run", "paramserver.cli.models.runs:VERSIONS"),
        Command("model rollback", "return a Run to an earlier version", "paramserver.cli.models.runs:ROLLBACK"),
        Command("model save", "save a checkpoint while the model trains", "paramserver.cli.models.models:SAVE"),
        Command("model export", "write compressed weights for inference", "paramserver.cli.models.export:EXPORT"),
        Command("model load", "load a checkpoint", "paramserver.cli.models.models:LOAD"),
        Command("model grow", "raise the row limits of tables", "paramserver.cli.models.models:GROW"),
        Command("model divide", "spread tables over new servers", "paramserver.cli.models.models:DIVIDE"),
        Command("model delete", "delete a model, a Run or one of its versions", "paramserver.cli.models.models:DELETE"),
        Command("table read", "print rows of an embedding table", "paramserver.cli.models.rows:READ"),
        Command("table write", "replace rows of a table", "paramserver.cli.models.rows:WRITE"),
        Command("table delete", "delete rows of a table", "paramserver.cli.models.rows:DELETE"),
        Command("table save", "save a table as Parquet", "paramserver.cli.models.rows:SAVE"),
    ),
    "Publish and serve weights": (
        Command("weights list", "list published weights and their versions", "paramserver.cli.models.weights:LIST"),
        Command(
            "weights publish", "publish a checkpoint as the newest version", "paramserver.cli.models.weights:PUBLISH"
        ),
        Command("weights follow", "print each new version", "paramserver.cli.models.weights:FOLLOW"),
        Command(
            "weights mirror",
            "keep a directory updated with the newest version",
            "paramserver.cli.models.weights:MIRROR",
        ),
        Command(
            "weights rollback", "make an earlier version the newest again", "paramserver.cli.models.weights:ROLLBACK"
        ),
        Command("serve", "serve predictions from the newest weights over HTTP", "paramserver.cli.models.serve"),
        Command("predict", "classify images with a network that `worker` trained", "paramserver.cli.models.predict"),
    ),
    "Back up and restore": (
        Command("backup create", "back up a cluster while it trains", "paramserver.cli.cluster.backup:CREATE"),
        Command(
            "backup rescue", "back up the data directories of stopped servers", "paramserver.cli.cluster.backup:RESCUE"
        ),
        Command("backup verify", "verify a backup and list its contents", "paramserver.cli.cluster.backup:VERIFY"),
        Command("backup restore", "restore a backup into a new cluster", "paramserver.cli.cluster.backup:RESTORE"),
        Command("cluster open", "open a cluster that waits for its restore", "paramserver.cli.cluster.backup:OPEN"),
    ),
    "Grow, shrink and rebalance": (
        Command("node list", "list the nodes and their states", "paramserver.cli.cluster.nodes:LIST"),
        Command("node add", "admit a server that was started with --join", "paramserver.cli.cluster.nodes:ADD"),
        Command("node remove", "remove a node that holds no replicas", "paramserver.cli.cluster.nodes:REMOVE"),
        Command("node replace", "replace a failed node or its data directory", "paramserver.cli.cluster.nodes:REPLACE"),
        Command("node drain", "move leaderships and replicas off nodes", "paramserver.cli.cluster.nodes:DRAIN"),
        Command(
            "rebalance",
            "spread replicas and leaders evenly over the nodes",
            "paramserver.cli.cluster.rebalance:REBALANCE",
        ),
        Command("cluster replicas", "show or set the replicas per group", "paramserver.cli.cluster.replicas:REPLICAS"),
        Command("group list", "list the Raft groups and pending moves", "paramserver.cli.cluster.groups:LIST"),
        Command("group show", "show one group in detail", "paramserver.cli.cluster.groups:SHOW"),
        Command("group transfer", "transfer a group's leadership", "paramserver.cli.cluster.groups:TRANSFER"),
        Command("group move", "move a replica to another node", "paramserver.cli.cluster.groups:MOVE"),
        Command("group cancel", "cancel a replica move", "paramserver.cli.cluster.groups:CANCEL"),
    ),
    "Coordinate jobs": (
        Command("lock", "run a command while holding a distributed lock", "paramserver.cli.cluster.locks:LOCK"),
        Command("locks", "list lock holders, waiters and barriers", "paramserver.cli.cluster.locks:LIST"),
    ),
    "Test fault tolerance": (
        Command(
            "chaos run", "inject faults into a local cluster and check the results", "paramserver.cli.lab.chaos:RUN"
        ),
        Command("chaos compare", "compare settings under the same faults", "paramserver.cli.lab.chaos_compare:COMPARE"),
        Command("chaos soak", "inject faults for a long time and check for leaks", "paramserver.cli.lab.chaos:SOAK"),
        Command("chaos report", "render chaos runs as an HTML page", "paramserver.cli.lab.chaos_report"),
        Command("sim run", "run the deterministic simulator on a range of seeds", "paramserver.cli.lab.sim_run"),
        Command("sim replay", "replay one simulator seed", "paramserver.cli.lab.sim_replay"),
    ),
    "Inspect and repair a data directory": (
        Command("wal verify", "verify a node's write-ahead log offline", "paramserver.cli.offline.wal_verify"),
        Command("wal dump", "print the records of a node's write-ahead log", "paramserver.cli.offline.wal_dump"),
        Command(
            "wal accept-loss",
            "accept a replica's data loss so that its group can resume",
            "paramserver.cli.offline.wal_accept_loss",
        ),
        Command("snapshot verify", "verify a node's snapshots offline", "paramserver.cli.offline.snapshot_verify"),
    ),
}
"""The subcommands under the headings of `--help`, in the order in which a new user needs them."""
COMMANDS = tuple(command for commands in SECTIONS.values() for command in commands)


class Subcommand(Protocol):
    """The interface of a subcommand, which is implemented by a module or by an object such as `changes.Verb`."""

    DESCRIPTION: str
    EPILOG: str
    FLAGS: tuple[flags.Flag, ...]

    def run(self, values: flags.Values, problems: list[str]) -> int:
        """Run the subcommand and return its exit code.

        `problems` lists the errors found in individual flags. The subcommand must add any errors that it finds itself,
        and then raise them all together.
        """


class Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise UsageProblems([message], f"run {self.prog} --help to list the flags")


def run(argv: Sequence[str] | None = None) -> int:
    words = list(sys.argv[1:] if argv is None else argv)
    open_standard_streams()
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")  # e.g. a Latin-1 terminal cannot show every model name
            if stream.write_through and stream in (sys.__stdout__, sys.__stderr__):
                # With PYTHONUNBUFFERED, print() writes the text and the newline separately, so a log line could land
                # between them. Line buffering writes them together.
                stream.reconfigure(write_through=False, line_buffering=True)
    with output.outlasting_readers():
        return flushed(_run(words))


def open_standard_streams() -> None:
    """Open /dev/null in place of any standard stream that the caller closed, as with `>&-`.

    Otherwise the next file or socket to be opened would get the stream's descriptor and receive all printed output.
    """
    for number, name, mode in ((0, "stdin", "r"), (1, "stdout", "w"), (2, "stderr", "w")):
        try:
            os.fstat(number)
        except OSError:
            null = os.open(os.devnull, os.O_RDWR)
            if null != number:
                os.dup2(null, number)
                os.close(null)
            setattr(sys, name, os.fdopen(number, mode, encoding="utf-8", closefd=False))


def flushed(code: int) -> int:
    """Flush standard output and return `code`. If the flush fails, report the error and return a nonzero code."""
    try:
        sys.stdout.flush()
    except OSError as error:
        output.drop(sys.stdout)
        return report(CommandError(f"cannot write the output: {error.strerror}", code=code or codes.CHECK_FAILED))
    return code


def _run(words: list[str]) -> int:
    try:
        return dispatch(words)
    except CommandError as error:
        return report(error)
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        return codes.INTERRUPTED
    except BrokenPipeError:
        return report(CommandError("the output pipe was closed by its reader"))
    except OSError as error:
        if error.errno == errno.ENOSPC:
            output.drop(sys.stdout)
            cause = "no space left" + (f": {error.filename}" if error.filename else " for the output")
            return report(CommandError(cause, "free disk space, then try again"))
        if error.filename and error.errno in OF_PATHS:
            return report(CommandError(f"{error.filename}: {error.strerror}", "check the path and its permissions"))
        return _defect(error)
    except Exception as error:
        return _defect(error)


def _defect(error: Exception) -> int:
    if os.environ.get("PARAMSERVER_TRACEBACK") == "1":
        raise error
    cause = f"{type(error).__name__}: {escape(error, 500)}"
    return report(
        CommandError(
            cause, "this is a bug in paramserver; set PARAMSERVER_TRACEBACK=1 for a traceback", code=codes.INTERNAL
        )
    )


def dispatch(words: list[str]) -> int:
    if not words:
        print(usage(), file=sys.stderr)
        return codes.USAGE
    name, rest = words[0], words[1:]
    if name in ("-h", "--help", "help"):
        print(usage())
        return codes.OK
    if name == "--version":
        print(version())
        return codes.OK
    families = [one for one in COMMANDS if one.name.startswith(f"{name} ")]
    if families:
        return dispatch_family(name, families, rest)
    command = next((one for one in COMMANDS if one.name == name), None)
    if command is None:
        near = flags.did_you_mean(name, [one.name for one in COMMANDS])
        raise UsageProblems([f"unknown command '{escape(name)}'{near}"], "run paramserver --help to list the commands")
    return run_command(command, rest)


def dispatch_family(name: str, commands: Sequence[Command], words: list[str]) -> int:
    """Run a subcommand with a two-word name, such as `paramserver node add`. `name` is the first word."""
    known = [one.name.removeprefix(f"{name} ") for one in commands]
    if words and words[0] in ("-h", "--help", "help"):
        print(usage({"commands": commands}))
        return codes.OK
    if not words or words[0] not in known:
        said = f"unknown command '{name} {escape(words[0])}'{flags.did_you_mean(words[0], known)}" if words else ""
        problem = said or f"'{name}' needs a subcommand: {', '.join(known)}"
        raise UsageProblems([problem], f"run paramserver {name} --help to list the commands")
    return run_command(commands[known.index(words[0])], words[1:])


def module_of(command: Command) -> Subcommand:
    path, _, value = command.module.partition(":")
    imported: Any = importlib.import_module(path)
    module: Subcommand = getattr(imported, value) if value else imported
    return module


def run_command(command: Command, words: list[str]) -> int:
    module = module_of(command)
    parser = Parser(
        prog=f"paramserver {command.name}",
        description=module.DESCRIPTION,
        epilog=f"{module.EPILOG}\n{codes.TABLE}" if module.EPILOG else codes.TABLE,
        formatter_class=flags.HelpFormatter,
        allow_abbrev=False,
    )
    known = module.FLAGS
    if any(flag.name == flags.SERVERS.name for flag in known):
        known += (flags.CLUSTER_NAME, *flags.TLS)
        os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # otherwise gRPC logs every connection attempt
    flags.add(parser, known)
    example = getattr(module, "COMMAND", "")  # defined by subcommands that run a program given after `--`
    optional = getattr(module, "COMMAND_IS_OPTIONAL", False)
    if example:
        last = " " * len(f"usage: {parser.prog} ") + ("[-- COMMAND ...]" if optional else "-- COMMAND ...")
        parser.usage = parser.format_usage().partition(" ")[2] + last
    ours, rest = split(words) if example else (words, ())
    try:
        parsed, unknown = parser.parse_known_args(ours)
    except SystemExit as done:  # argparse exits after it prints --help
        return done.code if isinstance(done.code, int) else codes.USAGE
    if command.name in LINUX_ONLY and sys.platform != "linux":
        raise UsageProblems(
            [f"`paramserver {command.name}` needs Linux, and this system is {sys.platform}"],
            "run it on Linux or in a container (deploy/compose.yaml); the client library and its commands work here",
        )
    stray = unknown and not unknown[0].startswith("-")
    if example and not rest and ("--" in words or stray or not optional):
        raise UsageProblems(["no command to run: put it after --"], f"example: {example}")
    # An optional hook that reads settings from the environment and from a file.
    elsewhere = getattr(module, "elsewhere", None)
    told, wrong = elsewhere(parsed) if elsewhere is not None else ({}, [])
    # An optional hook for subcommands in which one flag makes other flags optional.
    if (adjust := getattr(module, "adjust", None)) is not None:
        known = adjust(known, parsed)
    values, problems = flags.read(known, parsed, unknown, ("--help",), told)
    problems += certificates(values if flags.TLS[0] in known else None)
    cluster_name(values if flags.CLUSTER_NAME in known else None)
    values.command = rest
    if flags.CLUSTER_NAME not in known:
        return module.run(values, [*wrong, *problems])
    from paramserver.net import resolver

    with resolver.shared(values["timeout"] if "timeout" in values.given and not problems else DNS_TIMEOUT_S):
        return module.run(values, [*wrong, *problems])


def cluster_name(values: flags.Values | None) -> None:
    """Copy `--cluster-name` into the environment, or remove it there, as `certificates` does for the TLS flags."""
    os.environ.pop(flags.CLUSTER_NAME.environment, None)
    if values is not None and values["cluster_name"]:
        os.environ[flags.CLUSTER_NAME.environment] = values["cluster_name"]


def certificates(values: flags.Values | None) -> list[str]:
    """Copy the TLS flags into the environment, and return any problems with the certificate files.

    This process and its children read the certificate paths from the environment. `values` is None for a command that
    takes no TLS flags, such as one that starts its own unencrypted servers on loopback. For such a command, the TLS
    variables are removed from the environment.
    """
    told = {} if values is None else values.set_ones(flag.key for flag in flags.TLS)
    for flag in flags.TLS:
        os.environ.pop(flag.environment, None)
        if flag.key in told:
            os.environ[flag.environment] = told[flag.key]
    if not told:
        return []
    from paramserver.net import tls

    try:
        files = [flag for flag in flags.TLS if flag.environment in tls.ENVIRONMENT]
        tls.certificates(tls.from_environment(names=[f"{flag.name} (or {flag.environment})" for flag in files]))
    except tls.BadCertificates as error:
        return [str(error)]
    return []


def split(words: list[str]) -> tuple[list[str], tuple[str, ...]]:
    """Return the arguments before the first `--` and the arguments after it."""
    if "--" not in words:
        return words, ()
    at = words.index("--")
    return words[:at], tuple(words[at + 1 :])


def report(error: CommandError) -> int:
    """Print the error and its hint to standard error, and return its exit code. Each usage problem gets a line."""
    lines = error.problems if isinstance(error, UsageProblems) else [error.cause]
    if len(lines) > PROBLEMS_MAX:
        lines = [*lines[:PROBLEMS_MAX], f"and {len(lines) - PROBLEMS_MAX} more problems"]
    for line in lines:
        print(f"paramserver: {escape(line, 1000)}", file=sys.stderr)
    if error.hint:
        print(f"hint: {escape(error.hint, 1000)}", file=sys.stderr)
    return error.code


def usage(sections: Mapping[str, Sequence[Command]] = SECTIONS) -> str:
    """Return the help text that lists these commands under their headings."""
    width = max(len(command.name) for commands in sections.values() for command in commands)
    lines = [
        "usage: paramserver COMMAND [FLAGS]",
        "",
        "A fault-tolerant parameter server, replicated with Raft or Paxos.",
    ]
    for heading, commands in sections.items():
        lines += ["", f"{heading}:"]
        lines += [f"  {command.name.ljust(width)}  {command.help}" for command in commands]
    lines += [
        "",
        "Run paramserver COMMAND --help for a command's flags, or paramserver --version.",
        "",
        codes.TABLE.rstrip(),
    ]
    return "\n".join(lines)


def version() -> str:
    from importlib import metadata

    try:
        return f"paramserver {metadata.version('paramserver')}"
    except metadata.PackageNotFoundError:
        return "paramserver (not installed)"
