"""The row in which a fine-tuning job on four hosts loses one of them, with its server and its disk."""

from __future__ import annotations

import shutil
import time
from typing import Any

from benchmarks.recipe.jobs import TIMEOUT_S, started
from benchmarks.recipe.settings import HOSTS, PRETRAINED, Settings
from benchmarks.recipe.summary import summary
from paramserver.lab.cluster import wait_for
from paramserver.lab.hosts import Hosts

LOST = 1
ABSENT_S = 3.0


def _train(settings: Settings, hosts: Hosts, *, lose: bool) -> tuple[list[dict[int, float]], list[str]]:
    """Run the job, losing a host if `lose` is set. Return each rank's losses and the digests of the final weights."""
    with started(settings, hosts, tls=True) as job:
        if lose:
            job.await_step(settings.steps // 3)
            launcher = job.launchers[LOST]
            hosts.isolate(LOST)  # As in a power cut, the other hosts must not see connections close.
            launcher.kill()
            wait_for(lambda: "was killed, so its workers" in launcher.output(), "the host to be down", TIMEOUT_S)
            time.sleep(ABSENT_S)
            shutil.rmtree(job.directory / f"disk-{LOST}")
            hosts.heal()
            launcher.start()
        job.finish()
        if lose and "rebuilding it" not in launcher.output():
            raise RuntimeError(f"the server was not rebuilt:\n{job.output()}")
        return [{record["step"]: record["loss"] for record in job.records(rank)} for rank in job.ranks], job.digests()


def host_loss(quick: bool) -> dict[str, Any]:
    if quick:
        settings = Settings("paramserver", 60, dropout=0.1, shuffle=True, workers=HOSTS)
    else:
        from huggingface_hub import snapshot_download

        snapshot_download(PRETRAINED, allow_patterns=["*.json", "merges.txt", "model.safetensors"])  # hosts are offline
        settings = Settings("paramserver", 5, shuffle=True, workers=HOSTS, network="pretrained")
    with Hosts(HOSTS) as hosts:
        (expected, expected_weights), (lost, weights) = (_train(settings, hosts, lose=lose) for lose in (False, True))
    differences = [
        abs(own[step] - loss) for own, other in zip(expected, lost, strict=True) for step, loss in other.items()
    ]
    identical = len({*expected_weights, *weights}) == 1
    return {
        "requirement": "every loss and the final weights bit-identical to the run without faults",
        "met": identical and max(differences) == 0,
        "weights_identical": identical,
        "workload": f"{settings.workload()}; {settings.steps} steps",
        "settings": {
            "without faults": f"paramserver launch --hosts on {HOSTS} hosts, each with a server (fsync), mutual TLS",
            "with faults": f"the same; after step {settings.steps // 3}, host {LOST} is disconnected, its processes "
            "are killed and its disk is erased; then it runs the same command again",
        },
        "measurements": {"difference in each rank's loss": summary(differences)},
    }
