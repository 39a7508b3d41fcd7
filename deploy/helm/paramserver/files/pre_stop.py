"""Delays the stop of a server while a group would halt without it. A rolling update does not check that itself."""

import json
import math
import os
import ssl
import subprocess
import time
from http.client import HTTPSConnection
from pathlib import Path

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
STOP_S = 15
UNAVAILABLE_S = 30
"""How long to wait for a cluster that is unavailable, as it is after `helm uninstall`."""


def grace_period_s():
    """Return the grace period of this pod's deletion, or infinity if it cannot be read.

    If the pod was not deleted, the kubelet is stopping it, perhaps because the node shuts down. No time is left then.
    """
    try:
        path = f"/api/v1/namespaces/{(ACCOUNT / 'namespace').read_text()}/pods/{os.environ['POD_NAME']}"
        context = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
        host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
        connection = HTTPSConnection(host, port, timeout=3, context=context)
        connection.request("GET", path, headers={"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}"})
        response = connection.getresponse()
        if response.status == 200:
            return json.load(response)["metadata"].get("deletionGracePeriodSeconds", 0)
        return 0 if response.status == 404 else math.inf
    except (OSError, KeyError, ValueError):
        return math.inf


def own_number():
    """Return the number in the data directory, which may differ from the pod's index, or None before it has joined."""
    from paramserver.consensus.storage.filesystem import ReadOnlyFileSystem
    from paramserver.consensus.storage.identity import read_identity

    directory = os.environ["PARAMSERVER_DATA_DIR"]
    return read_identity(ReadOnlyFileSystem(), directory)["node"] if Path(directory, "identity").exists() else None


def wait_while_needed(node, began_s):
    """Read the pod in every round, because the kubelet does not interrupt this hook if the period is shortened."""
    needed_s, period_s = time.monotonic(), math.inf
    while time.monotonic() < needed_s + UNAVAILABLE_S:
        period_s = min(period_s, grace_period_s())
        if time.monotonic() >= began_s + period_s - STOP_S:
            return
        command = ["paramserver", "health", "--json", f"--without={node}"]
        check = subprocess.run(command, stdout=subprocess.PIPE, check=False)
        if check.returncode == 0:
            return
        if check.stdout and json.loads(check.stdout)["need_node"]:
            needed_s = time.monotonic()
        time.sleep(1)


start_s = time.monotonic()
if grace_period_s() > STOP_S and (number := own_number()):
    wait_while_needed(number, start_s)
