"""The servers and the job of deploy/compose.yaml, in real containers on a private network.

tools/test_image.sh has built the image. Each service's command, environment and volumes come from the Compose file.
"""

from __future__ import annotations

import re

import pytest
import yaml

from paramserver.lab.cluster import wait_for
from tests.adapters.deploy.daemons import DEPLOY, daemons

pytestmark = pytest.mark.timeout(900)

WITH_DEFAULTS = re.sub(r"\$\{\w+:-(\w+)\}", r"\1", (DEPLOY / "compose.yaml").read_text())
SERVICES = yaml.safe_load(WITH_DEFAULTS)["services"]


def output_of(done):
    assert done.returncode == 0, done.stderr
    return done.stderr + done.stdout


@pytest.fixture
def podman():
    with daemons() as running:
        running.run("podman", "network", "create", "cluster")
        try:
            yield lambda *args: output_of(running.attempt("podman", *args))
        finally:
            for words in (["rm", "--all", "--time=0"], ["volume", "rm", "--all"], ["network", "rm", "cluster"]):
                running.attempt("podman", *words, "--force")


def start(podman, name, *arguments):
    service = SERVICES[name]
    flags = [f"--env={key}={value}" for key, value in service.get("environment", {}).items()]
    flags += [f"--volume={volume}" for volume in service["volumes"]]
    flags += ["--detach", "--replace", "--pull=never", "--network=cluster", f"--name={name}"]
    podman("run", *flags, service["image"], *service["command"], *arguments)


def digests(podman, name):
    """Wait for the container to exit successfully, and return the weight digests in its log, if any."""
    assert podman("wait", name).split()[-1] == "0", podman("logs", name)
    return re.findall(r"done: .* digest (\w+)", podman("logs", name))


def test_a_killed_server_container_does_not_change_the_weights(podman):
    """One of three servers is killed during a job. Both workers finish with the reference run's digest."""
    start(podman, "certs")
    digests(podman, "certs")
    for node in (1, 2, 3):
        start(podman, f"server-{node}")
    start(podman, "job", "--model-name", "reference")
    expected = digests(podman, "job")
    start(podman, "job", "--pace-ms", "20")
    wait_for(lambda: re.search(r"step +[1-9]", podman("logs", "job")), "the first steps", 300, 0.2)
    podman("kill", "server-1")
    assert "done:" not in podman("logs", "job")
    assert digests(podman, "job") == expected == [expected[0]] * 2
    podman("exec", "server-2", *SERVICES["server-2"]["healthcheck"]["test"][1:])
