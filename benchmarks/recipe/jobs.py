"""Starts the training script under each system's launcher, reads its progress and kills its workers."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from benchmarks.recipe.settings import WORKERS, Settings
from paramserver.lab.cluster import PARAMSERVER, Cluster, wait_for
from paramserver.lab.processes import Child

TIMEOUT_S = 600.0
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "PYTHONDONTWRITEBYTECODE": "",  # otherwise every restart would compile its imports again
    "PYTHONPATH": str(Path(__file__).resolve().parents[2]),
}


@dataclass
class Job:
    directory: Path
    launcher: Child
    cluster: Cluster | None
    ranks: range

    def records(self, rank: int) -> list[dict[str, Any]]:
        """The steps that the rank has completed, including those that it repeated after a restart."""
        path = self.directory / f"rank{rank}.jsonl"
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def digests(self) -> list[str]:
        return [(self.directory / f"rank{rank}.sha256").read_text() for rank in self.ranks]

    def check_running(self) -> None:
        if not self.launcher.running:
            raise RuntimeError(f"the job exited with {self.launcher.code}:\n{self.launcher.output()[-4000:]}")

    def await_step(self, step: int) -> None:
        def reached() -> bool:
            self.check_running()
            return all(any(record["step"] >= step for record in self.records(rank)) for rank in self.ranks)

        wait_for(reached, f"step {step}", TIMEOUT_S)

    def kill_worker(self, rank: int) -> None:
        """Send SIGKILL to the process that logged the rank's last step, which must still be the launcher's child."""
        pid = self.records(rank)[-1]["pid"]
        status = Path(f"/proc/{pid}/status")
        if not status.exists() or f"PPid:\t{self.launcher.pid}\n" not in status.read_text():
            raise RuntimeError(f"cannot kill rank {rank}: it has exited or is still restarting; use an idle machine")
        os.kill(pid, signal.SIGKILL)

    def finish(self) -> None:
        if self.launcher.wait(TIMEOUT_S) != 0:
            self.check_running()


@contextlib.contextmanager
def started(settings: Settings) -> Iterator[Job]:
    """Run a job, with its own servers if it needs them. All processes and files are removed afterwards."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="paramserver-recipe-")))
        script = ["-m", "benchmarks.recipe.train", str(directory), json.dumps(asdict(settings))]
        cluster, command = None, [sys.executable]
        if settings.system == "paramserver":
            cluster = stack.enter_context(Cluster())
            command = [*PARAMSERVER, "launch", "-n", str(WORKERS), "--servers", cluster.endpoints]
            command += ["--max-restarts", "10", "--grace", "1", "--", sys.executable]
        elif settings.system == "ddp":
            command += ["-m", "torch.distributed.run", "--nnodes", "1", "--nproc-per-node", str(WORKERS)]
            command += ["--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0", "--local-addr", "127.0.0.1"]
            command += ["--max-restarts", "10", "--monitor-interval", "0.1", "--log-dir", str(directory / "torchrun")]
        launcher = Child(settings.system, [*command, *script], directory / "job.log", environment=ENVIRONMENT)
        stack.callback(launcher.terminate)
        launcher.start()
        yield Job(directory, launcher, cluster, range(1 if settings.system == "single" else WORKERS))
