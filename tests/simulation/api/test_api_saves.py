"""A save depends neither on a killed save nor on the order of the ranks."""

import numpy as np

import paramserver
from paramserver.worker.checkpoint import files


def test_a_save_waits_for_the_pin_of_a_killed_save(client, tmp_path):
    """A killed worker's pin remains until its lease expires. The restarted worker repeats the save, which succeeds."""
    model = client.model("m", initial={"w": np.ones(2, np.float32)}, optimizer=paramserver.sgd(1), rank=0)
    model.push({"w": np.ones(2, np.float32)}).result()
    client.run(client._catalogue.pin(client.run(client._catalogue.describe("m")), None))
    assert model.save(tmp_path / "m.npz").step == 1


def test_a_checkpoint_lists_the_records_in_the_order_of_the_ranks(cluster, client, tmp_path):
    """Rank 1 stores its position first. Otherwise, two identical jobs could write different files."""
    ones = {"w": np.ones(2, np.float32)}
    for rank in (1, 0):
        options = {"optimizer": paramserver.sgd(1), "mode": paramserver.asp(), "rank": rank, "ranks": 2}
        cluster.connect().model("m", initial=ones, **options).push(ones, position=rank).result()
    client.save("m", tmp_path / "m.npz")
    ranks = [record.rank for record in files.read(tmp_path / "m.npz").records]
    assert ranks == [0, 1]
