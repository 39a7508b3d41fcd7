"""CNN training on a cluster with faults is bit-identical to the same training in plain NumPy."""

from pathlib import Path

import pytest

from paramserver.common.checksum import digest
from paramserver.lab import records
from paramserver.lab.chaos import reference
from paramserver.lab.cluster import Cluster
from paramserver.lab.final import find_model, read_final
from tests.process.small import SMALL
from tests.process.training import MODEL, PATIENT_S, RANKS, SEED, Training

STEPS = 16


@pytest.mark.long
def test_cnn_is_bit_identical_after_leader_and_worker_kills(tmp_path: Path) -> None:
    """The restarted worker repeats its batches, augmentation and convolutions exactly (S7 restarted-rank). All three
    replicas match the reference.
    """
    with Cluster(folder=tmp_path, options=SMALL) as cluster:
        training = Training(cluster, STEPS, network="cnn", gated=True)
        training.until(1)
        model = find_model(cluster.statuses(timeout_s=PATIENT_S), MODEL)
        killed = cluster.leader_of(min(shard.group for shard in model.shards if shard.blocks))
        training.lose(killed)
        cluster.workers[1].kill()
        cluster.workers[1].start()
        training.release()
        cluster.start_server(killed)
        cluster.await_workers(60.0)
        ends = [records.read(worker.record, rank).end for rank, worker in cluster.workers.items()]
        final = block_digests(cluster)
    assert len({end.digest for end in ends if end is not None}) == 1
    assert None not in ends
    expected = reference.digests(SEED, RANKS, [0, STEPS], network="cnn")
    assert final == dict.fromkeys((1, 2, 3), expected[STEPS])
    assert expected[0] != expected[STEPS]


def block_digests(cluster: Cluster) -> dict[int, tuple[str, ...]]:
    """Return each node's block digests, in block order."""
    by_node: dict[int, dict[int, str]] = {}
    for key, copies in read_final(cluster, MODEL, STEPS).blocks.items():
        for node, copy in copies.items():
            by_node.setdefault(node, {})[key.block] = digest([copy.weights]).hex()
    return {node: tuple(block_digest for _, block_digest in sorted(blocks.items())) for node, blocks in by_node.items()}
