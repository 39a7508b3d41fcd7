"""Runs the command lines and environments from deploy/ on loopback addresses.

No container is built. The addresses 127.0.0.1 to 127.0.0.3 replace the machines, and free ports replace the configured
ports.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tomllib
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from configparser import ConfigParser
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml

from paramserver.lab.cluster import wait_for
from paramserver.processes.child import Child
from paramserver.processes.ports import ReservedPorts

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
PAGE = DEPLOY.parent / "docs" / "operate" / "deploy.md"
NODES = (1, 2, 3)
STEPS = "10"
"""The value for the STEPS variable in the deployment files."""
ZONE_LABEL = "metadata.labels['topology.kubernetes.io/zone']"
BIN = Path(sys.executable).parent
PLACE = re.compile(r"(0\.0\.0\.0|127\.0\.0\.1|(?:server|paramserver|ps)-(\d)(?:\.paramserver|\.default\.svc)*)(:\d+)?")
SMALL = {
    "PARAMSERVER_SEGMENT_BYTES": str(4 << 20),
    "PARAMSERVER_ELECTION_TIMEOUT_MS": "5000",
    "PARAMSERVER_HEARTBEAT_MS": "200",
}
"""Small log segments for a fast start, and long timeouts because the servers share cores with other tests."""


def ready_or_exited(child: Child) -> bool:
    return "ready node=" in child.output() or not child.running


class Machines:
    """Runs the deployment's processes, with its hosts, ports and paths mapped to local ones."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._reserved = ReservedPorts(4)
        self._ports = dict(zip((7101, 7102, 7103, 7191), self._reserved.numbers, strict=True))
        self.children: dict[str, Child] = {}

    def localize(self, node: int, text: str) -> str:
        """Rewrite the addresses and paths in `text` for the given node."""

        def found(place: re.Match[str]) -> str:
            port = f":{self._ports[int(place[3][1:])]}" if place[3] else ""
            return f"127.0.0.{place[2] or node}{port}"

        return (
            PLACE.sub(found, text)
            .replace("/data", f"{self.directory}/{node}")
            .replace("/certs", f"{self.directory}/certs")
        )

    def start(self, node: int, name: str, command: Sequence[str], environment: Mapping[str, str]) -> Child:
        env = {key: self.localize(node, value) for key, value in environment.items()}
        path = f"{BIN}:{os.environ['PATH']}"
        program = [str(shutil.which(command[0], path=path))]
        if command[0] == "paramserver":
            program = [sys.executable, "-m", "paramserver"]
        child = self.children[name] = Child(
            name,
            [*program, *(self.localize(node, word) for word in command[1:])],
            self.directory / f"{name}.log",
            environment={**SMALL, "PATH": path, **env},
        )
        child.start()
        return child

    def await_ready(self, *names: str) -> None:
        for name in names:
            child = self.children[name]
            wait_for(partial(ready_or_exited, child), f"{name} to be ready", 60)
            assert child.running, child.last_words()

    def get(self, node: int, port: int, path: str) -> str:
        with urllib.request.urlopen(f"http://{self.localize(node, f'0.0.0.0:{port}')}{path}", timeout=600) as response:
            return str(response.read().decode())

    def passes(self, node: int, probe: str) -> bool:
        try:
            return self.get(node, 7191, probe) == ("ready\n" if probe == "/readyz" else "alive\n")
        except urllib.error.HTTPError:
            return False

    def close(self) -> None:
        for child in self.children.values():
            if child.running:  # A pod's server is a child of its first process.
                with suppress(ProcessLookupError):
                    os.killpg(child.pid, signal.SIGKILL)
            child.kill()
        self._reserved.close()


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    running = Machines(tmp_path)
    try:
        yield running
    finally:
        running.close()


def await_success(child: Child, timeout_s: float = 90) -> None:
    wait_for(lambda: not child.running, f"{child.name} to end", timeout_s)
    assert child.code == 0, child.last_words()


@pytest.mark.rotating(1, among="deployments")
def test_compose_services_start_and_train(machines: Machines) -> None:
    """The Compose file's commands create certificates, start three servers and train. The health check passes, and
    every node's metrics count the steps.
    """
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    names = [f"server-{node}" for node in NODES]
    await_success(machines.start(1, "certs", ["paramserver", *services["certs"]["command"]], {}))
    for node, name in enumerate(names, start=1):
        settings = {
            key: re.sub(r"\$\{\w+:-(\w+)\}", r"\1", value) for key, value in services[name]["environment"].items()
        }
        machines.start(node, name, ["paramserver", *services[name]["command"]], settings)
    machines.await_ready(*names)
    kind, *probe = services["server-2"]["healthcheck"]["test"]
    assert kind == "CMD"
    # The health check must ignore http_proxy. A request through this proxy would get a 404.
    await_success(machines.start(2, "probe", probe, {"http_proxy": "http://127.0.0.1:7191"}))
    job = services["job"]
    args = [re.sub(r"\$\{STEPS:-\d+\}", STEPS, word) for word in job["command"]]
    await_success(machines.start(1, "job", ["paramserver", *args], job["environment"]))
    scraped = yaml.safe_load((DEPLOY / "prometheus" / "prometheus.yml").read_text())["scrape_configs"]
    (targets,) = [config["targets"] for config in scraped[0]["static_configs"]]
    assert targets == [f"{name}:7191" for name in names]
    counted = f'paramserver_model_steps_total{{model="digits"}} {STEPS}.0'
    wait_for(lambda: all(counted in machines.get(node, 7191, "/metrics") for node in NODES), "the steps", 60, 0.1)


def manifests() -> dict[str, Any]:
    documents = [
        document for document in yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text()) if document is not None
    ]
    return {document["kind"]: document for document in documents}


def variables(container: Mapping[str, Any], index: int) -> dict[str, str]:
    """Return the container's environment in the pod with this index."""
    environment = {}
    for variable in container["env"]:
        path = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath", "")
        fields = {"metadata.name": f"paramserver-{index}", "spec.nodeName": f"node-{index}", ZONE_LABEL: ""}
        if path in fields:
            environment[variable["name"]] = fields[path]
        else:
            assert ("value" in variable) != path.endswith(("pod-index']", "job-completion-index']"))
            environment[variable["name"]] = variable.get("value", str(index))
    return {
        name: re.sub(r"\$\((\w+)\)", lambda other: environment[other[1]], value) for name, value in environment.items()
    }


@pytest.mark.rotating(1, among="deployments")
def test_kubernetes_manifests_start_train_back_up_and_stop(machines: Machines) -> None:
    """The manifests' servers pass all probes, the Job trains, and the CronJob takes a backup. After one pod stops, the
    hook of a second waits until the first is back. A fourth pod then joins without a command.
    """
    kinds = manifests()
    servers = kinds["StatefulSet"]["spec"]
    (container,) = servers["template"]["spec"]["containers"]
    first = servers["ordinals"]["start"]
    nodes = range(first, first + servers["replicas"])
    env = {node: variables(container, node) for node in nodes}
    create = re.findall(r"paramserver (certs create .*)", PAGE.read_text().replace("\\\n", ""))[0]
    create = subprocess.check_output(["bash", "-c", f"echo {create.replace('{1..12}', '{1..4}')}"], text=True)
    await_success(machines.start(1, "certs", ["paramserver", *create.replace(" certs ", " /certs ").split()], {}))
    for node in nodes:
        machines.start(node, f"pod-{node}", container["command"], env[node])
    machines.await_ready(*(f"pod-{node}" for node in nodes))
    await_success(machines.start(1, "health", ["paramserver", "health", "--wait", "600"], env[1]))
    # Poll, because a node waits only one second for the others to respond.
    asked = "the nodes to reach each other over TLS"
    wait_for(lambda: '"silent"' not in machines.get(1, 7191, "/state"), asked, 60, 0.1)
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        for node in nodes:
            wait_for(partial(machines.passes, node, container[probe]["httpGet"]["path"]), f"{probe} of {node}", 60, 0.1)

    (worker,) = kinds["Job"]["spec"]["template"]["spec"]["containers"]
    ranks = range(kinds["Job"]["spec"]["completions"])
    for rank in ranks:
        environment = {**variables(worker, rank), "XDG_STATE_HOME": str(machines.directory / f"state-{rank}")}
        assert environment["STEPS"].isdigit(), "Kubernetes expands only variables that the container defines"
        machines.start(
            1, f"worker-{rank}", [word.replace("$(STEPS)", STEPS) for word in worker["command"]], environment
        )
    for rank in ranks:
        await_success(machines.children[f"worker-{rank}"])

    (nightly,) = kinds["CronJob"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    (machines.directory / "backups").mkdir()
    args = [word.replace("/backups", f"{machines.directory}/backups") for word in nightly["command"]]
    environment = {key: machines.localize(1, value) for key, value in variables(nightly, 1).items()}
    path = {"PATH": f"{BIN}:{os.environ['PATH']}"}
    result = subprocess.run(args, env={**os.environ, **environment, **path}, capture_output=True, text=True)
    assert (result.returncode, f"digits: version {STEPS}" in result.stdout) == (0, True), result.stderr

    stop = container["lifecycle"]["preStop"]["exec"]["command"]
    # There is no Kubernetes API here, so the hook assumes a rollout. It must not find this machine's service account.
    stop = [word.replace("/var/run/secrets", f"{machines.directory}/absent") for word in stop]
    await_success(machines.start(3, "hook-3", stop, env[3]))
    assert machines.children["pod-3"].terminate(60) == 0
    wait_for(lambda: all(machines.passes(node, "/readyz") for node in (1, 2)), "the others to lead", 60, 0.1)
    # Only two of three nodes remain, so neither may be stopped.
    command = [str(BIN / "paramserver"), "health", "--without", "2", "--timeout", "60"]
    hook = machines.start(2, "hook-2", stop, env[2])
    environment = {key: machines.localize(2, value) for key, value in env[2].items()}
    for _ in range(2):  # This takes longer than the hook's first check.
        result = subprocess.run(command, env={**os.environ, **environment}, capture_output=True, text=True)
        assert (result.returncode, "group 1 would stop without node 2" in result.stdout) == (1, True), result.stdout
    assert hook.running, hook.last_words()
    machines.children["pod-3"].start()
    await_success(hook)

    added = machines.start(4, "pod-4", container["command"], variables(container, 4))
    added.await_line("ready node=4 ", 60)


@contextmanager
def manager(path: Path) -> Iterator[socket.socket]:
    """Open a mock of systemd's notification socket."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications:
        notifications.bind(str(path))
        yield notifications


def test_systemd_unit_starts_and_notifies(machines: Machines, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Three servers run the unit's ExecStart command. Node 1 sends READY=1, and sends STOPPING=1 on SIGTERM."""
    unit = ConfigParser(interpolation=None, strict=False)
    unit.optionxform = str  # type: ignore[assignment, method-assign]
    unit.read(DEPLOY / "systemd" / "paramserver.service")
    service = unit["Service"]
    assert service["Type"] == "notify"
    assert "ExecStartPre" not in service, "RestartPreventExitStatus applies only to ExecStart"
    assert f"chown -R {service['User']} /etc/paramserver" in PAGE.read_text(), "only their owner can read the keys"
    text = (DEPLOY / "systemd" / "node.toml").read_text()
    settings = tomllib.loads(text)
    place = tmp_path_factory.mktemp("s") / "notify"
    await_success(
        machines.start(1, "certs", ["paramserver", "certs", "create", "/certs", "--hosts", "ps-1,ps-2,ps-3"], {})
    )
    with manager(place) as notifications:
        for node in NODES:
            config = machines.directory / f"node-{node}.toml"
            moved = text.replace(settings["data-dir"], "/data").replace("/etc/paramserver/node", f"/certs/ps-{node}")
            here = machines.localize(node, moved.replace("/etc/paramserver", "/certs"))
            config.write_text(here.replace("node = 1\n", f"node = {node}\n"))
            program, *args = shlex.split(service["ExecStart"].replace("/etc/paramserver/node.toml", str(config)))
            assert program == "/opt/paramserver/bin/paramserver"
            env = {"NOTIFY_SOCKET": str(place)} if node == 1 else {}
            machines.start(node, f"ExecStart-{node}", ["paramserver", *args], env)
        assert notifications.recv(1000).startswith(b"READY=1\nSTATUS=node 1 serves at 127.0.0.1:")
        machines.await_ready("ExecStart-1")
        assert machines.children["ExecStart-1"].terminate() == 0
        assert notifications.recv(1000) == b"STOPPING=1"
