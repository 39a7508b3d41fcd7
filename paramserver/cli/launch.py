"""`paramserver launch`: a training script N times on this machine, each with its rank.

Owns how a `JobPlan` is made from flags and the environment, and the folder for session files if none was named. Must
not know: processes and signals.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from paramserver.cli import flags, paths
from paramserver.cli.codes import CommandError, UsageProblems
from paramserver.cli.flags import Flag
from paramserver.cli.protocol import PROTOCOL, server_flags
from paramserver.cli.text import escape
from paramserver.logs import now

DESCRIPTION = """\
Run N copies of a training script on this machine, and restart any that fail. In the script, paramserver.connect()
finds the servers and its session automatically. The rank and world size are in the environment."""
EPILOG = f"""\
examples:
  paramserver launch -n 2 --local-servers run1 -- python train.py
  paramserver launch --local-servers run1 -- paramserver model save NAME FILE
  paramserver launch -n 4 --servers 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 -- python train.py --epochs 3

environment of each worker:
  {flags.SERVERS.environment}, PARAMSERVER_SESSION   used by connect() without arguments
  PARAMSERVER_RANK, PARAMSERVER_RANKS        the rank, from 0, and the number of workers
  RANK, WORLD_SIZE, LOCAL_RANK, LOCAL_WORLD_SIZE
                                             the same, under torchrun's names
  TORCHELASTIC_RESTART_COUNT                 how often this rank has been restarted

Each worker sees all GPUs, as with torchrun. `paramserver worker` and paramserver.Link select the GPU by LOCAL_RANK.
In PyTorch, call torch.cuda.set_device(int(os.environ["LOCAL_RANK"])).

Ctrl-C, SIGTERM and SIGHUP are forwarded to the workers, which are killed after --grace seconds or a second Ctrl-C.
The launcher exits with the code of the first worker that fails with no restart left, or with 128 + N for signal N.
"""
COMMAND = "paramserver launch -n 4 -- python train.py"
FLAGS = (
    Flag("--workers", "number of workers to start", flags.integer(1, 64), 1, "N", short="-n"),
    flags.SERVERS,
    Flag("--local-servers", "instead of --servers: run three servers on loopback for this job, with their data in "
         "DIR; reuse DIR to resume", flags.path, metavar="DIR"),
    PROTOCOL._replace(help="consensus protocol of --local-servers, raft or paxos; permanent for DIR"),
    Flag("--max-restarts", "maximum number of worker restarts in the entire job",
         flags.integer(0, 1_000_000), 3, "N"),
    Flag("--session-dir", "directory for the workers' session files; reuse it so that the next job gets its ranks "
         "immediately [a temporary directory, or under --local-servers]", flags.path, metavar="DIR"),
    Flag("--log-dir", "append each worker's output to rankN.log in this directory instead of printing it", flags.path,
         metavar="DIR"),
    Flag("--grace", "time between the stop signal and SIGKILL", flags.number(0, 86_400), 10.0, "SECONDS"),
)  # fmt: skip
REMOTE_FLAGS = (flags.SERVERS, *flags.TLS)
"""These describe an existing cluster, so they conflict with --local-servers."""


def adjust(known: tuple[Flag, ...], parsed: argparse.Namespace) -> tuple[Flag, ...]:
    """With --local-servers, REMOTE_FLAGS are optional and their environment variables are ignored."""
    if parsed.local_servers is None:
        return known
    return tuple(flag._replace(required=False, environment="") if flag in REMOTE_FLAGS else flag for flag in known)


def run(values: flags.Values, problems: list[str]) -> int:
    command = values.command
    program = shutil.which(command[0])
    if program is None:
        near = flags.did_you_mean(command[0], [one for one in ("python", "python3") if shutil.which(one)])
        problems.append(f"command '{escape(command[0])}': no such program{near or _not_a_program(command[0])}")
    if local := values["local_servers"]:
        problems += [
            f"{flag.name} conflicts with --local-servers, which starts its own servers without TLS"
            for flag in REMOTE_FLAGS
            if flag.key in values.given
        ]
    elif server_flags(values):
        problems.append("--protocol needs --local-servers: an existing cluster keeps the protocol it was created with")
    flags.raise_problems(problems, "launch")

    from paramserver.cli import launch_gpus
    from paramserver.cli.launch_job import Job, JobPlan
    from paramserver.cli.launch_servers import LocalServers

    with ExitStack() as stack:
        servers, sessions = None, values["session_dir"]
        if local:
            servers = LocalServers(folder(local, "--local-servers"), stack, say, server_flags(values))
            sessions = sessions or os.path.join(local, "sessions")
            os.environ.pop("PARAMSERVER_ACCESS_TOKEN", None)  # it belongs to another cluster
        sessions = sessions or stack.enter_context(tempfile.TemporaryDirectory(prefix="paramserver-job-"))
        plan = JobPlan(
            command=command,
            workers=values["workers"],
            servers=servers.endpoints if servers else ",".join(values["servers"]),
            session_folder=folder(sessions, "--session-dir"),
            max_restarts=values["max_restarts"],
            grace_s=values["grace"],
            log_folder=folder(values["log_dir"], "--log-dir") if values["log_dir"] else None,
            gpus=launch_gpus.line(values["workers"], launch_gpus.visible()),
        )
        if servers:
            stack.enter_context(servers.running())
        supervise = servers.supervise if servers else lambda: True
        try:
            return Job(plan, sys.stdout.buffer, sys.stderr.buffer, say, supervise).run()
        except BrokenPipeError:
            hint = "the workers were killed; use --log-dir to write their output to files"
            raise CommandError("standard output was closed", hint) from None
        except OSError as error:
            if error.filename != command[0]:
                raise
            raise UsageProblems(
                [f"command '{escape(command[0])}': {error.strerror}"],
                "put the interpreter before the script: python train.py",
            ) from error


def folder(path: str, flag: str) -> Path:
    """Made if it is not there."""
    return paths.made(Path(path), f"{flag} '{escape(path)}'", mode=0o700)


def _not_a_program(word: str) -> str:
    if Path(word).is_file():
        return f", because the file is not executable; try: python {escape(word)}"
    return " on PATH"


def say(line: str) -> None:
    print(f"{now()} paramserver launch: {line}", file=sys.stderr, flush=True)
