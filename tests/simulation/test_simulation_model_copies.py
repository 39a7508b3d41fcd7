"""The real client saves and divides models on simulated servers."""

from dataclasses import replace

import numpy as np
import pytest

import paramserver
from paramserver.lab.simulation.unattended.load import ProgramLoad
from paramserver.lab.simulation.unattended.scenario import draw_unattended_case
from paramserver.server.catalogue.models.footprint import PROCESS_BYTES
from paramserver.server.shard.reads import blocks
from paramserver.worker.api.model.model import steps_of
from paramserver.worker.checkpoint import files
from tests.simulation.scripted_faults import servers

ROWS, DIM = 1000, 64
TABLE = paramserver.table(DIM, paramserver.sgd(1.0), max_rows=ROWS, buckets=8)


def run(program, memory=0):
    """Call `program` with a client of three servers, each of which may use `memory` bytes."""

    class Load(ProgramLoad):
        def main(self):
            for machine in self.world.servers():
                machine.kill("it gets a memory limit")
                machine.memory = memory
                machine.start()
            program(self.connect("job"))

    Load(replace(draw_unattended_case(0, nodes=3), groups=2), servers(3), founders=3).run().raise_if_failed()


def test_a_checkpoint_has_its_records_even_if_a_replica_without_the_pin_serves_the_weights(tmp_path, monkeypatch):
    """SGD has no optimizer state, so nothing else in the response shows that the pin is missing."""
    monkeypatch.setattr(blocks, "_pinned", lambda *_: None)

    def save(client):
        ones = {"w": np.ones(4, np.float32)}
        model = client.model("job", ones, optimizer=paramserver.sgd(0.1), initial=ones, rank=0)
        steps_of(model).put_record("state", b"value", None).result()
        client.save("job", tmp_path / "job.npz")

    run(save)
    assert [record.value for record in files.read(tmp_path / "job.npz").records] == [b"value"]


def test_a_model_is_divided_only_if_its_present_rows_fit_twice():
    def divide(client):
        def write(count):
            with client.model("job", tables={"ids": TABLE}) as model:
                model.tables["ids"].write(np.arange(count), np.ones((count, DIM), np.float32))

        write(ROWS // 20)
        assert client.divide("job").generation == 2
        write(ROWS)
        with pytest.raises(paramserver.errors.InvalidArgument, match="with both copies of its rows"):
            client.divide("job")
        assert client.describe("job").generation == 2

    run(divide, memory=PROCESS_BYTES + TABLE.memory_bytes())
