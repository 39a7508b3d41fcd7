"""Starts the training script under each system's launcher, reads its progress and kills its workers."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shlex
import signal
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from benchmarks.recipe.settings import Settings
from paramserver.lab.cluster import PARAMSERVER, Cluster, wait_for
from paramserver.lab.hosts import INTERFACE, Hosts
from paramserver.processes.child import Child

TIMEOUT_S = 600.0
LAUNCH_FLAGS = ("--max-restarts", "100", "--grace", "1")
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "HF_HUB_OFFLINE": "1",
    "PYTHONDONTWRITEBYTECODE": "",  # otherwise every restart would compile its imports again
    "PYTHONPATH": str(Path(__file__).resolve().parents[2]),
}


@dataclass
class Job:
    directory: Path
    launchers: list[Child]
    cluster: Cluster | None
    ranks: range

    def records(self, rank: int) -> list[dict[str, Any]]:
        """The steps that the rank has completed, including those that it repeated after a restart."""
        path = self.directory / f"rank{rank}.jsonl"
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def digests(self) -> list[str]:
        return [(self.directory / f"rank{rank}.sha256").read_text() for rank in self.ranks]

    def output(self) -> str:
        return "\n".join(launcher.output()[-4000:] for launcher in self.launchers)

    def check_running(self) -> None:
        for launcher in self.launchers:
            if not launcher.running:
                raise RuntimeError(f"{launcher.name} exited with {launcher.code}:\n{self.output()}")

    def await_step(self, step: int) -> None:
        def reached() -> bool:
            self.check_running()
            return all(any(record["step"] >= step for record in self.records(rank)) for rank in self.ranks)

        wait_for(reached, f"step {step}", TIMEOUT_S)

    def kill_worker(self, rank: int) -> None:
        """Send SIGKILL to the process that logged the rank's last step, which must still be a launcher's child."""
        pid = self.records(rank)[-1]["pid"]
        status = Path(f"/proc/{pid}/status")
        if not status.exists() or not any(f"PPid:\t{one.pid}\n" in status.read_text() for one in self.launchers):
            raise RuntimeError(f"cannot kill rank {rank}: it has exited or is still restarting; use an idle machine")
        os.kill(pid, signal.SIGKILL)

    def finish(self) -> None:
        if any(launcher.wait(TIMEOUT_S) for launcher in self.launchers):
            raise RuntimeError(f"the job failed:\n{self.output()}")


def _on_hosts(hosts: Hosts, directory: Path, script: list[str], options: list[str], *, tls: bool) -> list[list[str]]:
    """Return one launcher command per host. Each starts a server, and they differ only in node rank and directory."""
    (directory / "secret").write_text(secrets.token_hex(32))
    flags = [*PARAMSERVER, "launch", "--hosts", ",".join(map(hosts.address, range(hosts.count))), *options]
    flags += ["--secret-file", str(directory / "secret")] if tls else ["--no-tls"]
    return [
        hosts.command(host, [*flags, "--node-rank", str(host), "--local-servers", str(disk), "--", *script])
        for host, disk in enumerate(directory / f"disk-{host}" for host in range(hosts.count))
    ]


def _torchrun(hosts: Hosts | None, directory: Path, script: list[str], workers: int) -> list[str]:
    """Return one torchrun command for the workers of all hosts, so that DDP needs no rendezvous between machines."""
    command = [sys.executable, "-m", "torch.distributed.run", "--nnodes", "1", "--nproc-per-node", str(workers)]
    command += ["--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0", "--local-addr", "127.0.0.1"]
    command += ["--max-restarts", "100", "--monitor-interval", "0.1", "--log-dir", str(directory / "torchrun")]
    if hosts is None:
        return [*command, *script[1:]]
    cases = "".join(f"{host}) exec {shlex.join(hosts.command(host, script))};; " for host in range(hosts.count))
    return [*command, "--no-python", "sh", "-c", f"export GLOO_SOCKET_IFNAME={INTERFACE}; case $RANK in {cases}esac"]


@contextlib.contextmanager
def started(settings: Settings, hosts: Hosts | None = None, *, tls: bool = False) -> Iterator[Job]:
    """Run a job on loopback or with one worker per host. All processes and files are removed afterwards."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="paramserver-recipe-")))
        script = [sys.executable, "-m", "benchmarks.recipe.train", str(directory), json.dumps(asdict(settings))]
        cluster, commands = None, [script]
        options, environment = list(LAUNCH_FLAGS), dict(ENVIRONMENT)
        if settings.system == "run":
            options.append("--restart-together")
        if settings.system == "ddp":
            environment["GLOO_SOCKET_IFNAME"] = "lo"
            commands = [_torchrun(hosts, directory, script, settings.workers)]
        elif hosts is not None:
            commands = _on_hosts(hosts, directory, script, options, tls=tls)
        elif settings.system != "single":
            cluster = stack.enter_context(Cluster()) if settings.system == "paramserver" else None
            servers = ["--servers", cluster.endpoints] if cluster else ["--local-servers", str(directory / "disk")]
            flags = ["-n", str(settings.workers), *servers, *options]
            commands = [[*PARAMSERVER, "launch", *flags, "--", *script]]
        launchers = [
            Child(f"launcher {number}", command, directory / f"job-{number}.log", environment=environment)
            for number, command in enumerate(commands)
        ]
        for launcher in launchers:
            stack.callback(launcher.terminate)
            launcher.start()
        yield Job(directory, launchers, cluster, range(1 if settings.system == "single" else settings.workers))
