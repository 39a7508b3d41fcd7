"""Starts the training script under the launcher, and reads its progress."""

from __future__ import annotations

import contextlib
import json
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from benchmarks.recipe.settings import Settings
from paramserver.lab.cluster import PARAMSERVER, Cluster, wait_for
from paramserver.lab.hosts import Hosts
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
    ranks: range

    def records(self, rank: int) -> list[dict[str, Any]]:
        """The steps that the rank has completed, including those that it repeated after a restart."""
        path = self.directory / f"rank{rank}.jsonl"
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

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


def _on_hosts(hosts: Hosts, directory: Path, script: list[str], options: list[str]) -> list[list[str]]:
    """Return one launcher command per host. Each starts a server, and they differ only in node rank and directory."""
    flags = [*PARAMSERVER, "launch", "--no-tls", "--hosts", ",".join(map(hosts.address, range(hosts.count))), *options]
    return [
        hosts.command(host, [*flags, "--node-rank", str(host), "--local-servers", str(disk), "--", *script])
        for host, disk in enumerate(directory / f"disk-{host}" for host in range(hosts.count))
    ]


@contextlib.contextmanager
def started(settings: Settings, hosts: Hosts | None = None) -> Iterator[Job]:
    """Run a job on loopback or with one worker per host. All processes and files are removed afterwards."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="paramserver-recipe-")))
        script = [sys.executable, "-m", "benchmarks.recipe.train", str(directory), json.dumps(asdict(settings))]
        options = list(LAUNCH_FLAGS)
        if settings.system == "run":
            options.append("--restart-together")
        if hosts is not None:
            commands = _on_hosts(hosts, directory, script, options)
        else:
            cluster = stack.enter_context(Cluster()) if settings.system == "paramserver" else None
            servers = ["--servers", cluster.endpoints] if cluster else ["--local-servers", str(directory / "disk")]
            flags = ["-n", str(settings.workers), *servers, *options]
            commands = [[*PARAMSERVER, "launch", *flags, "--", *script]]
        launchers = [
            Child(f"launcher {number}", command, directory / f"job-{number}.log", environment=ENVIRONMENT)
            for number, command in enumerate(commands)
        ]
        for launcher in launchers:
            stack.callback(launcher.terminate)
            launcher.start()
        yield Job(directory, launchers, range(settings.workers))
