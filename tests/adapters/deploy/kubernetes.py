"""Controls the Kubernetes node of tools/kubernetes.sh."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from paramserver.lab.cluster import wait_for
from tests.adapters.deploy.daemons import DEPLOY, daemons

PATIENCE_S = 400
"""Only a failing test waits this long. It is far below the longest DNS cache, which therefore never expires."""


class Node:
    def __init__(self, running):
        self._running = running
        running.start("kubernetes", str(DEPLOY.parent / "tools" / "kubernetes.sh"), "sleep", "infinity")
        script = self._script = running.children[-1]
        wait_for(lambda: "kubernetes: ready" in script.output() or not script.running, "the node", 900, 0.2)
        assert script.running, script.output()
        self.state = Path(re.findall(r"the logs are in (\S+),", script.output())[0])
        self._unshare = Path(f"/proc/{script.pid}/task/{script.pid}/children").read_text().strip()
        running.environment = {"KUBECONFIG": f"{self.state}/kubeconfig", "HOME": str(running.directory)}

    def run(self, *command, directory=None, stdin="", check=True):
        """Run a command on the node, and return its output."""
        enter = ["nsenter", f"--target={self._unshare}", "--net", "--mount", f"--wd={directory or self.state}"]
        if check:
            return self._running.run(*enter, *command, stdin=stdin)
        return self._running.attempt(*enter, *command, stdin=stdin).stdout

    def stop(self):
        """End the script's command, so that the script removes the cluster's files."""
        (shell,) = Path(f"/proc/{self._unshare}/task/{self._unshare}/children").read_text().split()
        self.run("sh", "-c", f"kill -KILL {shell}", check=False)
        self._script.wait(PATIENCE_S)


@contextmanager
def running_node() -> Iterator[Node]:
    with daemons() as running:
        node = Node(running)
        try:
            yield node
        finally:
            node.stop()


class Namespace:
    """A namespace, with a working directory for the manual's commands. Leaving it stops its pods."""

    def __init__(self, node, name):
        self.node, self.name, self.directory = node, name, node.state / f"work-{name}"
        self.directory.mkdir(exist_ok=True)

    def __enter__(self):
        self.node.run("kubectl", "create", "namespace", self.name, check=False)
        self.wait(lambda: "default" in self.objects("serviceaccount"), "the namespace")
        return self

    def __exit__(self, failure, *_):
        if failure:
            print(self.kubectl("get", "pods,events", "-o", "wide"))
            for pod in self.objects("pod"):
                print(f"--- {pod}\n{self.kubectl('logs', '--timestamps', '--tail=60', pod, check=False)}")
        self.kubectl("delete", "statefulset,job,cronjob,pdb,service,secret", "--all", "--cascade=orphan")
        self.kubectl("delete", "pod", "--all", "--now", "--wait=false", "--ignore-not-found")

    def shell(self, script):
        """Run the commands of the manual in this namespace."""
        self.node.run("kubectl", "config", "set-context", "--current", f"--namespace={self.name}")
        return self.node.run("bash", "-ec", script.replace(".default.", f".{self.name}."), directory=self.directory)

    def kubectl(self, *words, **options):
        return self.node.run("kubectl", f"--namespace={self.name}", *words, directory=self.directory, **options)

    def objects(self, kind, *selection):
        items = json.loads(self.kubectl("get", kind, *selection, "-o", "json"))["items"]
        return {item["metadata"]["name"]: item for item in items}

    def pods(self, label):
        return self.objects("pod", f"--selector={label}")

    def log(self, pod, *options):
        return self.kubectl("logs", pod, *options, check=False)

    def wait(self, condition, what):
        """Return the first true result of `condition`."""
        return wait_for(lambda: condition() or None, what, PATIENCE_S, 1)

    def await_job(self, name):
        self.kubectl("wait", f"job/{name}", "--for=condition=Complete", f"--timeout={PATIENCE_S}s")

    def evict(self, pod):
        """Evict a pod as `kubectl drain` does, which respects disruption budgets."""
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
        self.kubectl("create", f"--raw=/api/v1/namespaces/{self.name}/pods/{pod}/eviction", "-f", "-", stdin=eviction)
