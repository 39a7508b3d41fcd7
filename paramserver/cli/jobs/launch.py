"""Implements `paramserver launch`, which runs N copies of a training script on this machine.

A job on several machines runs one launcher per machine. This module builds a `JobSetup` from the flags and the
environment, chooses the directory for the workers' session files, and connects the components of the `launcher`
package. That package handles the processes and signals.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from paramserver.cli import flags, paths
from paramserver.cli.codes import CommandError, UsageProblems
from paramserver.cli.flags import Flag
from paramserver.cli.jobs.launcher import machines
from paramserver.cli.protocol import PROTOCOL, server_flags
from paramserver.cli.text import SENTENCE_MAX, escape
from paramserver.common import rehearsal
from paramserver.logs import now

if TYPE_CHECKING:
    from paramserver.cli.jobs.launcher.agent_supervisor import AgentSupervisor
    from paramserver.cli.jobs.launcher.coordinator import Coordinator
    from paramserver.cli.jobs.launcher.host_server import HostServer
    from paramserver.cli.jobs.launcher.job import ChildService
    from paramserver.cli.jobs.launcher.servers import LocalServers

DESCRIPTION = """\
Run N copies of a training script on this machine, and restart any that fail. In the script, paramserver.connect()
finds the servers and its session automatically. The rank and world size are in the environment. A Python script
restarts warm, from a standby that has already imported its libraries. On several machines, run one launcher on each."""
EPILOG = f"""\
examples:
  paramserver launch -n 2 --local-servers run1 -- python train.py
  paramserver launch --local-servers run1 -- paramserver model save NAME FILE
  paramserver launch -n 4 --servers 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 -- python train.py --epochs 3
  paramserver launch --nnodes 4 --node-rank K -n 8 --servers ps-1:7101,ps-2:7101,ps-3:7101 -- python train.py
  paramserver launch --hosts a,b,c --node-rank K -n 8 --local-servers run1 --secret-file F -- python x.py

environment of each worker:
  {flags.SERVERS.environment}, PARAMSERVER_SESSION   used by connect() without arguments
  PARAMSERVER_RANK, PARAMSERVER_RANKS        the rank, from 0, and the number of workers
  PARAMSERVER_LAUNCH                         identifies this launch for init_process_group("paramserver")
  PARAMSERVER_STORAGE, PARAMSERVER_MEMORY    where a Run keeps its versions (DIR/runs) and its local copies
  PARAMSERVER_GRACE_S, PARAMSERVER_PULSE     for a Run: --grace, and where it reports its steps to --watchdog
  RANK, WORLD_SIZE                           the rank and the number of workers, under torchrun's names
  LOCAL_RANK, LOCAL_WORLD_SIZE               the same, on this machine
  GROUP_RANK, GROUP_WORLD_SIZE               with several machines: --node-rank and --nnodes
  TORCHELASTIC_RESTART_COUNT                 how often this rank has been restarted
  MASTER_ADDR, MASTER_PORT                   with --restart-together or --process-group: for init_process_group()

Each worker sees all GPUs, as with torchrun. `paramserver worker` and paramserver.Link select the GPU by LOCAL_RANK.
In PyTorch, call torch.cuda.set_device(int(os.environ["LOCAL_RANK"])).

Ctrl-C, SIGTERM and SIGHUP are forwarded to the workers, which are killed after --grace seconds or a second Ctrl-C.
SIGUSR1 and SIGUSR2 are forwarded too, and the job continues.
The launcher exits with the code of the first worker that fails with no restart left, or with 128 + N for signal N.
"""
COMMAND = "paramserver launch -n 4 -- python train.py"
FLAGS = (
    Flag("--workers", "number of workers on this machine, or one per device: gpu, xpu, cpu or auto",
         machines.worker_count, 1, "N", short="-n"),
    Flag("--nproc-per-node", "torchrun's name for --workers", machines.worker_count, metavar="N",
         environment="PET_NPROC_PER_NODE"),
    flags.SERVERS,
    Flag("--local-servers", "instead of --servers: run servers for this job, three on loopback or one on each "
         "of --hosts, with their data in DIR; reuse DIR to resume", flags.path, metavar="DIR"),
    PROTOCOL._replace(help="consensus protocol of --local-servers, raft or paxos; permanent for DIR"),
    Flag("--max-restarts", "maximum number of worker restarts on this machine, or of the job with --restart-together",
         flags.integer(0, 1_000_000), 3, "N"),
    Flag("--restart-window", "count only the restarts within this time against --max-restarts, so that a long job "
         "survives occasional failures [the job's entire life]", flags.number(1, 31 * 86_400), metavar="SECONDS"),
    Flag("--session-dir", "directory for the workers' session files; reuse it so that the next job gets its ranks "
         "immediately [a temporary directory, or under --local-servers]", flags.path, metavar="DIR"),
    Flag("--log-dir", "append each worker's output to rankN.log in this directory instead of printing it", flags.path,
         metavar="DIR"),
    Flag("--grace", "time between the stop signal and SIGKILL", flags.number(0, 86_400), 10.0, "SECONDS"),
    Flag("--cold-restarts", "keep no standby processes; each restart imports the script's libraries again"),
    Flag("--process-group", "this machine's workers form one torch.distributed group (DDP or FSDP2), which is one rank "
         "of the model: set MASTER_ADDR, and restart them together"),
    Flag("--restart-together", "the workers of all machines form one torch.distributed group, as under torchrun: set "
         "MASTER_ADDR, and restart all of them when any fails"),
    Flag("--watchdog", "print the Python stack of a rank that the others have waited for this long, or whose Run has "
         "taken no step for this long, and restart it [off]", flags.number(1, 86_400), metavar="SECONDS"),
    *machines.FLAGS,
)  # fmt: skip
REMOTE_FLAGS = (flags.SERVERS, *flags.TLS)
"""These flags describe an existing cluster, so they conflict with --local-servers."""


def adjust(known: tuple[Flag, ...], parsed: argparse.Namespace) -> tuple[Flag, ...]:
    """Ignore the environment variables that -n and --local-servers override, and make those flags optional."""
    if parsed.workers is not None:
        known = tuple(flag._replace(environment="") if flag.key == "nproc_per_node" else flag for flag in known)
    if parsed.local_servers is None:
        return known
    return tuple(flag._replace(required=False, environment="") if flag in REMOTE_FLAGS else flag for flag in known)


def run(values: flags.Values, problems: list[str]) -> int:
    _reject_within_rehearsal()
    command = values.command
    program = shutil.which(command[0])
    if program is None:
        near = flags.did_you_mean(command[0], [one for one in ("python", "python3") if shutil.which(one)])
        problems.append(f"command '{escape(command[0])}': no such program{near or _not_a_program(command[0])}")
    if local := values["local_servers"]:
        problems += [
            f"{flag.name} conflicts with --local-servers, which starts its own servers"
            for flag in REMOTE_FLAGS
            if flag.key in values.given
        ]
    elif server_flags(values):
        problems.append("--protocol needs --local-servers: an existing cluster keeps the protocol it was created with")
    place = machines.read(values, problems)
    flags.raise_problems(problems, "launch")

    from dataclasses import replace

    from paramserver.cli.jobs.launcher import gpus
    from paramserver.cli.jobs.launcher.agent_supervisor import AgentSupervisor
    from paramserver.cli.jobs.launcher.children import interruptible
    from paramserver.cli.jobs.launcher.coordinator import Coordinator
    from paramserver.cli.jobs.launcher.job import Job
    from paramserver.cli.jobs.launcher.job_setup import JobSetup, launch_id
    from paramserver.cli.jobs.launcher.memory import WorkerMemory
    from paramserver.cli.jobs.launcher.together import JobTogether
    from paramserver.processes.ports import ReservedPorts

    with ExitStack() as stack:
        one_group = values["restart_together"] or place.nodes * place.workers == 1
        memory = stack.enter_context(closing(WorkerMemory(place.workers if one_group else 0)))

        @stack.callback
        def last_lines() -> None:
            for note in memory.notes():
                say(f"warning: {escape(note, SENTENCE_MAX)}")

        servers, sessions = _own_servers(values, place, stack), values["session_dir"]
        if local:
            sessions = sessions or os.path.join(local, "sessions")
        sessions = sessions or stack.enter_context(tempfile.TemporaryDirectory(prefix="paramserver-job-"))
        setup = JobSetup(
            command=command,
            workers=place.workers,
            servers=servers.endpoints if servers else ",".join(values["servers"]),
            session_folder=folder(sessions, "--session-dir"),
            max_restarts=values["max_restarts"],
            restart_window_s=values["restart_window"],
            grace_s=values["grace"],
            log_folder=folder(values["log_dir"], "--log-dir") if values["log_dir"] else None,
            gpus=gpus.line(place.workers, gpus.visible()),
            nodes=place.nodes,
            node_rank=place.node_rank,
            master_port=stack.enter_context(ReservedPorts(1)).numbers[0] if values["process_group"] else None,
            run_id=place.job_id if values["restart_together"] else None,
            warm=not values["cold_restarts"],
            watchdog_s=values["watchdog"],
            memory=memory.paths,
            storage=_storage_in(local) if local and not place.hosts else "",
        )
        stack.enter_context(interruptible())
        services: list[ChildService] = []
        if servers:
            stack.enter_context(servers.running())
            services.append(servers)
        agent, check = None, servers.check if servers else lambda: None
        launch = launch_id(command, int.from_bytes(os.urandom(5)))
        coordinator = None
        if setup.run_id is not None and place.node_rank == 0:
            coordinator = stack.enter_context(closing(Coordinator(setup, place.join_timeout_s)))
        polled_s = setup.watchdog_s if setup.run_id is None else None  # The servers do not see the steps of a `Run`.
        if place.nodes > 1 or place.hosts or polled_s:
            agent = stack.enter_context(
                AgentSupervisor(replace(setup, launch=launch), place, polled_s, say, coordinator)
            )
            launch = agent.join(check) or launch
            services.append(agent)
        try:
            common = replace(setup, launch=launch), (sys.stdout.buffer, sys.stderr.buffer), say, services
            locate = partial(_locate, place, coordinator, agent)
            job = (
                Job(*common)
                if setup.run_id is None
                else JobTogether(*common, coordinator, locate, place.join_timeout_s)
            )
            code = job.run()
            if agent is not None:
                agent.leave(job, check)
            return code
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


def _reject_within_rehearsal() -> None:
    """A second launcher would start workers that the rehearsal does not know, and perhaps the real job's servers."""
    if rehearsal.current() and rehearsal.OPTION not in sys._xoptions:
        cause, hint = rehearsal.rejected(
            "the command calls `paramserver launch`, but a fault test starts the workers itself",
            "pass the training script without `launch`, and set -n",
        )
        raise UsageProblems([cause], hint)


def _locate(
    place: machines.MachineRole, coordinator: Coordinator | None, agent: AgentSupervisor | None
) -> tuple[tuple[str, ...], int, str] | None:
    """Return the addresses of node rank 0 and the port and token of its coordinator, or None if they are not known yet.

    Its name in --hosts may lead only to its server, as a Kubernetes Service does. Its published address then follows.
    """
    from paramserver.cli.jobs.launcher.addresses import host_of

    if coordinator is not None and place.nodes == 1:
        return ("127.0.0.1",), coordinator.port, coordinator.token
    if agent is None or agent.coordinator is None:
        return None
    host, port, token = agent.coordinator
    chosen = os.environ.get("MASTER_ADDR")
    return (chosen,) if chosen else tuple(dict.fromkeys((*map(host_of, place.hosts[:1]), host))), port, token


def _own_servers(
    values: flags.Values, place: machines.MachineRole, stack: ExitStack
) -> LocalServers | HostServer | None:
    from paramserver.cli.jobs.launcher.host_server import HostServer
    from paramserver.cli.jobs.launcher.servers import LocalServers

    if not values["local_servers"]:
        return None
    directory = folder(values["local_servers"], "--local-servers")
    # The job gets its own cluster, so an access token in the environment must belong to another cluster.
    os.environ.pop("PARAMSERVER_ACCESS_TOKEN", None)
    if place.hosts:
        return HostServer(directory, place, stack, say, _server_flags(values))
    return LocalServers(directory, stack, say, _server_flags(values))


def _server_flags(values: flags.Values) -> tuple[str, ...]:
    """No step of a DDP job waits for a failover, but every heartbeat interrupts a worker that shares its CPU."""
    chosen = any(os.environ.get(f"PARAMSERVER_{name}_MS") for name in ("HEARTBEAT", "ELECTION_TIMEOUT"))
    timing = ("--heartbeat-ms", "250", "--election-timeout-ms", "1500")
    return (*server_flags(values), *(timing if values["restart_together"] and not chosen else ()))


def folder(path: str, flag: str) -> Path:
    """Create the directory if it does not exist, with access only for its owner. Errors mention `flag`."""
    return paths.made(Path(path), f"{flag} '{escape(path)}'", mode=0o700)


def _storage_in(local: str) -> str:
    """Create the directory for the files of runs, which must be private even if other users can enter `local`."""
    return os.path.abspath(folder(os.path.join(local, "runs"), "--local-servers"))


def _not_a_program(word: str) -> str:
    if Path(word).is_file():
        return f", because the file is not executable; try: python {escape(word)}"
    return " on PATH"


def say(line: str) -> None:
    erase_progress_bar = "\r\x1b[K" * sys.stderr.isatty()
    print(f"{erase_progress_bar}{now()} paramserver launch: {line}", file=sys.stderr, flush=True)
