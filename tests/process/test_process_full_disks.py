"""The way out when the disks of all servers are full (W5 disk-reserve)."""

from paramserver.lab import records
from paramserver.lab.cluster import Cluster, ServerOptions, WorkerOptions


def test_model_is_saved_and_deleted_on_full_disks(tmp_path):
    """The worker keeps retrying its push, and the disks never regain any space."""
    options = ServerOptions(flags=("--segment-bytes", str(1 << 20), "--snapshot-log-bytes-min", str(256 << 20)))
    with Cluster(3, folder=tmp_path, options=options, faults=True) as cluster:
        worker = cluster.start_worker(WorkerOptions(rank=0, ranks=1, steps=100_000, model_name="m"))
        tail = records.Tail(worker.record)
        cluster.wait_for(lambda: any(isinstance(event, records.Step) for event in tail.read()), "the first step", 60)
        for node in cluster.addresses:
            cluster.faults(node).disk(full=True)
        cluster.wait_for(lambda: cluster.command("health").returncode != 0, "writes to be impossible", 60)
        for words in ("save", "m", str(tmp_path / "m.npz")), ("delete", "m", "--yes", "--force"):
            done = cluster.command("model", *words)
            assert done.returncode == 0, done.stderr
        assert (tmp_path / "m.npz").stat().st_size
        assert cluster.command("model", "show", "m").returncode != 0
