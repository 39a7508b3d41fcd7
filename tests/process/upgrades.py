"""The steps of a rolling upgrade."""

from paramserver.lab.cluster import Cluster
from paramserver.processes.child import Child


def stop(cluster: Cluster, node: int) -> None:
    healthy = cluster.command("health", "--wait", "100", "--without", str(node), timeout_s=200)
    assert healthy.returncode == 0, healthy.stdout + healthy.stderr
    assert cluster.servers[node].terminate(60) == 0


def start_upgraded(cluster: Cluster, node: int) -> None:
    replaced = cluster.servers[node]
    cluster.servers[node] = Child(replaced.name, replaced.command, replaced.log)
    cluster.start_server(node)
