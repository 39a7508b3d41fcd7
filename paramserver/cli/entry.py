"""Runs the subcommand that a command line names, and turns its errors into two lines and an exit code.

Invariants: all flags are checked before anything is imported that could start something; a user sees no traceback
unless `PARAMSERVER_TRACEBACK=1` is set. Must not import anything heavy.
"""

from __future__ import annotations

import argparse
import errno
import importlib
import io
import os
import sys
from collections.abc import Sequence
from typing import Any, NamedTuple, NoReturn, Protocol

from paramserver.cli import codes, flags, output
from paramserver.cli.codes import CommandError, UsageProblems
from paramserver.cli.text import escape

OF_PATHS = (
    errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.EACCES, errno.EPERM, errno.EROFS, errno.ENAMETOOLONG, errno.ELOOP,
    errno.EDQUOT, errno.EFBIG, errno.EEXIST, errno.ENXIO, errno.ESTALE,
)  # fmt: skip
"""Errors of the system that are due to a path that the user named, and not to a defect."""
LINUX_ONLY = (
    "server", "demo", "launch", "chaos run", "chaos soak", "sim run", "sim replay", "wal verify", "wal dump",
    "wal accept-loss", "snapshot verify",
)  # fmt: skip
"""Commands that use the server's storage code or Linux process supervision."""
PROBLEMS_MAX = 10
"""So many are shown: a generated file may have the same mistake in each of its lines."""


class Command(NamedTuple):
    """`paramserver NAME`. A name may have two words. `module` is imported only when the command is called;
    "module:VALUE" names one of several subcommands in a module."""

    name: str
    help: str
    module: str


COMMANDS = (
    Command("demo", "three servers, two workers, two faults: the same bits as without", "paramserver.cli.demo"),
    Command("server", "one node of a cluster", "paramserver.cli.server"),
    Command("worker", "train the bundled model on a cluster, as one rank", "paramserver.cli.worker"),
    Command("launch", "a training script of yours N times, each with its rank", "paramserver.cli.launch"),
    Command("certs create", "a CA, and certificates for nodes and clients", "paramserver.cli.certs"),
    Command("status", "nodes, groups, leaders, versions, digests", "paramserver.cli.status"),
    Command("health", "exit code 0 only if every group serves, for scripts", "paramserver.cli.health"),
    Command("node list", "the nodes of a cluster and their states", "paramserver.cli.nodes:LIST"),
    Command("node add", "admit a server that waits", "paramserver.cli.nodes:ADD"),
    Command("node remove", "take a node out that holds nothing", "paramserver.cli.nodes:REMOVE"),
    Command("node replace", "give a node's replicas to another, or to its new folder", "paramserver.cli.nodes:REPLACE"),
    Command("node drain", "move leaderships and replicas away from a node", "paramserver.cli.nodes:DRAIN"),
    Command("group list", "the groups, their members and leaders, and what is moving", "paramserver.cli.groups:LIST"),
    Command("group show", "one group in full", "paramserver.cli.groups:SHOW"),
    Command("group transfer", "hand a group's leadership over", "paramserver.cli.groups:TRANSFER"),
    Command("group move", "move a replica to another node", "paramserver.cli.groups:MOVE"),
    Command("group cancel", "give a move up", "paramserver.cli.groups:CANCEL"),
    Command("token create", "let somebody read, train or administer", "paramserver.cli.tokens:CREATE"),
    Command("token list", "the access tokens of a cluster", "paramserver.cli.tokens:LIST"),
    Command("token revoke", "end a token at once", "paramserver.cli.tokens:REVOKE"),
    Command("chaos run", "inject faults into a cluster under load, and judge it", "paramserver.cli.chaos:RUN"),
    Command("chaos soak", "the same for long, and watch servers for growth", "paramserver.cli.chaos:SOAK"),
    Command("chaos report", "a chaos run as one HTML page with pictures", "paramserver.cli.chaos_report"),
    Command("model list", "the models of a cluster", "paramserver.cli.models:LIST"),
    Command("model show", "one model in full", "paramserver.cli.models:SHOW"),
    Command("model rounds", "who contributed to each round of a model", "paramserver.cli.models:ROUNDS"),
    Command("model save", "save a model at one step while it trains", "paramserver.cli.models:SAVE"),
    Command("model load", "load a model that was saved", "paramserver.cli.models:LOAD"),
    Command("model delete", "delete a model on all servers", "paramserver.cli.models:DELETE"),
    Command("weights list", "what is published, and its versions", "paramserver.cli.weights:LIST"),
    Command("weights publish", "a file as the newest version", "paramserver.cli.weights:PUBLISH"),
    Command("weights follow", "say each new version", "paramserver.cli.weights:FOLLOW"),
    Command("weights mirror", "keep the newest version in a folder", "paramserver.cli.weights:MIRROR"),
    Command("weights rollback", "make an earlier version the newest again", "paramserver.cli.weights:ROLLBACK"),
    Command("serve", "answer requests from the newest weights, over HTTP", "paramserver.cli.serve"),
    Command("backup create", "back up a whole cluster while it trains", "paramserver.cli.backup:CREATE"),
    Command("backup verify", "whether a backup is whole, and what is in it", "paramserver.cli.backup:VERIFY"),
    Command("backup restore", "restore a backup into a new cluster", "paramserver.cli.backup:RESTORE"),
    Command("sim run", "simulate clusters under faults, one a seed, and check them", "paramserver.cli.sim_run"),
    Command("sim replay", "one seed of the simulator again, exactly", "paramserver.cli.sim_replay"),
    Command("wal verify", "whether a node's log is whole, without its server", "paramserver.cli.wal_verify"),
    Command("wal dump", "the records of a node's log, without its server", "paramserver.cli.wal_dump"),
    Command(
        "wal accept-loss",
        "have a stopped node's forgetful replica take part again, naming what is lost",
        "paramserver.cli.wal_accept_loss",
    ),
    Command(
        "snapshot verify", "whether a node's snapshots are whole, without its server", "paramserver.cli.snapshot_verify"
    ),
)


class Subcommand(Protocol):
    """What a subcommand's module, or its value there, provides."""

    DESCRIPTION: str
    EPILOG: str
    FLAGS: tuple[flags.Flag, ...]

    def run(self, values: flags.Values, problems: list[str]) -> int:
        """`problems` are those of single flags; the module adds its own and raises them together."""


class Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise UsageProblems([message], f"{self.prog} --help shows the flags")


def run(argv: Sequence[str] | None = None) -> int:
    words = list(sys.argv[1:] if argv is None else argv)
    open_standard_streams()
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")  # a terminal in latin-1 lacks letters that names have
    with output.outlasting_readers():
        return flushed(_run(words))


def open_standard_streams() -> None:
    """Open the null device in place of a standard stream that was closed (`>&-`). Otherwise the next file or socket
    would get the stream's number, and everything that is printed."""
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
    """Write what is still buffered, so that an error there is reported and gives an exit code."""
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
        return report(CommandError("nobody reads a pipe any more that this command writes to"))
    except OSError as error:
        if error.errno == errno.ENOSPC:
            output.drop(sys.stdout)
            cause = "no space left" + (f": {error.filename}" if error.filename else " where the output goes")
            return report(CommandError(cause, "make room, then try again"))
        if error.filename and error.errno in OF_PATHS:
            return report(CommandError(f"{error.filename}: {error.strerror}", "is it the right path, and this user's?"))
        return _defect(error)
    except Exception as error:
        return _defect(error)


def _defect(error: Exception) -> int:
    if os.environ.get("PARAMSERVER_TRACEBACK") == "1":
        raise error
    cause = f"{type(error).__name__}: {escape(error, 500)}"
    return report(
        CommandError(cause, "a defect of paramserver; PARAMSERVER_TRACEBACK=1 shows where", code=codes.INTERNAL)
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
        raise UsageProblems([f"no command '{escape(name)}'{near}"], "paramserver --help shows the commands")
    return run_command(command, rest)


def dispatch_family(name: str, commands: Sequence[Command], words: list[str]) -> int:
    """`paramserver NAME WORD`."""
    known = [one.name.removeprefix(f"{name} ") for one in commands]
    if words and words[0] in ("-h", "--help", "help"):
        print(usage(commands))
        return codes.OK
    if not words or words[0] not in known:
        said = f"no command '{name} {escape(words[0])}'{flags.did_you_mean(words[0], known)}" if words else ""
        problem = said or f"'{name}' needs one more word: {', '.join(known)}"
        raise UsageProblems([problem], f"paramserver {name} --help shows the commands")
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
    if flags.SERVERS in known:
        known += flags.TLS
        os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # its lines, one for each attempt, would stand between ours
    flags.add(parser, known)
    example = getattr(module, "COMMAND", "")  # of those that start what stands after `--`
    ours, rest = split(words) if example else (words, ())
    try:
        parsed, unknown = parser.parse_known_args(ours)
    except SystemExit as done:  # --help
        return done.code if isinstance(done.code, int) else codes.USAGE
    if command.name in LINUX_ONLY and sys.platform != "linux":
        raise UsageProblems(
            [f"`paramserver {command.name}` needs Linux, and this system is {sys.platform}"],
            "run it on Linux or in a container (deploy/compose.yaml); the client library and its commands work here",
        )
    if example and not rest:
        raise UsageProblems(["no command: it stands after --"], f"such as: {example}")
    elsewhere = getattr(module, "elsewhere", None)  # of those that have more settings than flags
    told, wrong = elsewhere(parsed) if elsewhere is not None else ({}, [])
    if (adjust := getattr(module, "adjust", None)) is not None:  # for commands in which one flag replaces others
        known = adjust(known, parsed)
    values, problems = flags.read(known, parsed, unknown, ("--help",), told)
    problems += certificates(values if flags.TLS[0] in known else None)
    values.command = rest
    return module.run(values, [*wrong, *problems])


def certificates(values: flags.Values | None) -> list[str]:
    """Have this process, and what it starts, find the certificates in its environment, and return what is wrong with
    them. None: a command with servers of its own, on loopback and in plain text."""
    told = {} if values is None else values.set_ones(flag.key for flag in flags.TLS)
    for flag in flags.TLS:
        os.environ.pop(flag.environment, None)
        if flag.key in told:
            os.environ[flag.environment] = told[flag.key]
    if not told:
        return []
    from paramserver.wire import tls

    try:
        tls.certificates(tls.from_environment(names=[f"{flag.name} (or {flag.environment})" for flag in flags.TLS]))
    except tls.BadCertificates as error:
        return [str(error)]
    return []


def split(words: list[str]) -> tuple[list[str], tuple[str, ...]]:
    """The words before the first `--`, and those after it."""
    if "--" not in words:
        return words, ()
    at = words.index("--")
    return words[:at], tuple(words[at + 1 :])


def report(error: CommandError) -> int:
    """One line of cause (of usage: one a problem) and one of hint, on standard error."""
    lines = error.problems if isinstance(error, UsageProblems) else [error.cause]
    if len(lines) > PROBLEMS_MAX:
        lines = [*lines[:PROBLEMS_MAX], f"and {len(lines) - PROBLEMS_MAX} more problems"]
    for line in lines:
        print(f"paramserver: {escape(line, 1000)}", file=sys.stderr)
    if error.hint:
        print(f"hint: {escape(error.hint, 1000)}", file=sys.stderr)
    return error.code


def usage(commands: Sequence[Command] = COMMANDS) -> str:
    width = max(len(command.name) for command in commands)
    lines = ["usage: paramserver COMMAND [FLAGS]", "", "A parameter server that cannot lose a step.", "", "commands:"]
    lines += [f"  {command.name.ljust(width)}  {command.help}" for command in commands]
    lines += ["", "paramserver COMMAND --help shows its flags; --version the version.", "", codes.TABLE.rstrip()]
    return "\n".join(lines)


def version() -> str:
    from importlib import metadata

    try:
        return f"paramserver {metadata.version('paramserver')}"
    except metadata.PackageNotFoundError:
        return "paramserver (not installed)"
