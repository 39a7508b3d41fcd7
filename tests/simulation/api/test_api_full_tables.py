"""What a user can do with a job that a full table has stopped (T14 full-tables)."""

import itertools
import shlex
import sys
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.admin import backup, backup_folder
from paramserver.cli.cluster.backup import ProgressLines
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.numerics.tables.keys import hashed
from tests.process.table_limits_helpers import KEYS, step, tables
from tests.simulation.counted_events import MemorySource
from tests.simulation.full_tables import LARGE_ROWS, Job, is_half_applied

STORED = Path(__file__).parents[2] / "compat" / "checkpoint-dropping.npz"


def full_tables(cluster):
    (node,) = cluster.admin().statuses(cluster.admin().hosts(), 0)
    return [table.table for group in node.groups for table in group.tables if table.full]


@pytest.mark.parametrize("mode", [paramserver.asp(), paramserver.bsp()], ids=["asp", "bsp"])
def test_a_stream_stops_at_a_full_table_and_then_counts_every_event_once(cluster, client, mode):
    """The script does not wait for its pushes. A restart without more room stops at the same batch."""
    source = MemorySource(len(KEYS))

    def count(max_rows):
        with client.model("counts", tables=tables(max_rows, buckets=8), mode=mode, rank=0, ranks=1) as model:
            for batch in model.stream(source, batch_size=50, follow=False):
                model.push(rows={"ids": (np.array(batch), np.full((len(batch), 1), -1, np.float32))})

    messages = set()
    for _ in range(2):
        with pytest.raises(errors.TableFull, match=r"table 'ids' of model 'counts' is full \(max_rows=20\)") as raised:
            count(20)
        messages.add(raised.value.cause)
        assert full_tables(cluster)
    assert len(messages) == 1
    client.grow("counts", {"ids": 1000})
    assert not full_tables(cluster)
    count(20)
    assert (client.model("counts").tables["ids"].lookup(KEYS, consistency=paramserver.LINEARIZABLE) == 1).all()


@pytest.mark.parametrize("copy", ["save", "backup"])
@pytest.mark.parametrize("mode", ["bsp", "asp"])
def test_a_copy_of_a_stopped_job_resumes_exactly(cluster, client, tmp_path, mode, copy):
    """Only some blocks have the step that failed. The copy is loaded with a higher limit."""
    job = Job(seed=1, mode=mode, has_small_blocks=True, clips=mode == "bsp")
    for max_rows in itertools.count(8):
        with job.open(client, "small", max_rows, rank=0) as model:
            with pytest.raises(errors.TableFull):
                job.train(model)
            if is_half_applied(client, model):
                break
    if copy == "save":
        path = client.save("small", tmp_path / "stopped.npz").path
    else:
        with backup_folder.open_new(tmp_path) as to:
            backup.create(client, cluster.admin(), to, timeout_s=60, report=ProgressLines(sys.stdout))
        (path,) = tmp_path.glob("model-*.npz")
    client.load(path, name="copy", max_rows={"tight": LARGE_ROWS})
    with job.open(client, "copy", 8, rank=0) as model:
        job.train(model)
    assert job.result(client, "copy") == job.expected(cluster)


def test_a_table_stops_only_for_a_key_that_would_get_a_row(client):
    """Known keys, and keys that have not reached `admit_after`, need no room. A failed step counts no occurrence."""
    options = {"tables": tables(100, admit_after=3), "rank": 0}
    with client.model("m", **options) as model:
        step(model, KEYS[:100].repeat(3))
        assert step(model).tolist() == [-4] * 100 + [0] * 200
        with pytest.raises(errors.TableFull):
            step(model, np.array([100, 100, 101]))
    client.grow("m", {"ids": 102})
    with client.model("m", **options) as model:
        assert step(model, np.array([100, 100, 101])).tolist() == [-2, -2, 0]


def test_other_asynchronous_ranks_continue_while_their_keys_fit(cluster):
    """The pushes of four ranks arrive together, so they share log entries. Only rank 2 has too many keys."""
    options = {"tables": tables(100), "mode": paramserver.asp(), "ranks": 4, "reduction": paramserver.Reduction.SUM}
    models = [cluster.connect().model("m", rank=rank, **options) for rank in range(4)]
    outcomes = [cluster.start_thread(step, one, KEYS if one.rank == 2 else KEYS[:100]) for one in models]
    assert [type(one.exception()) for one in outcomes] == [type(None), type(None), errors.TableFull, type(None)]
    assert set(step(models[0], KEYS[:100])) == {-4}


def test_a_model_opens_while_other_clients_grow_its_table(cluster, client):
    client.model("m", tables=tables(100)).close()

    def opened(own, max_rows, delay_ms):
        sleep(delay_ms / 1000)
        return own.model("m", tables=tables(max_rows)).spec.tables[0].max_rows >= max_rows

    limits = range(101, 113)
    assert all(cluster.together(opened, [cluster.connect() for _ in limits], limits, range(0, 24, 2)))


def test_the_error_has_a_command_with_a_limit_that_suffices(client):
    name = "-a model's name"
    with client.model(name, tables=tables(10, buckets=8), rank=0) as model, pytest.raises(errors.TableFull) as raised:
        step(model)
    *command, limit, dashes, argument = shlex.split(raised.value.hint.split("`")[1])
    assert (command, dashes, argument) == (["paramserver", "model", "grow"], "--", name)
    client.grow(name, {"ids": int(limit.removeprefix("--max-rows=ids="))})
    assert set(step(client.model(name, rank=0))) == {-1}


def test_a_stopped_table_can_drop_keys_instead_and_only_a_change_ends_that(client):
    with client.model("m", tables=tables(100), rank=0) as model, pytest.raises(errors.TableFull):
        step(model)
    with client.model("m", tables=tables(100, when_full="drop"), rank=0) as model:
        assert step(model, KEYS[hashed(KEYS).argsort()]).tolist() == [-1] * 100 + [0] * 200
    with pytest.raises(errors.SpecMismatch, match=r"when_full drop.*pass change=paramserver.Change\(\)"):
        client.model("m", tables=tables(100))
    with client.model("m", tables=tables(100), rank=0, change=paramserver.Change()) as model:
        assert np.count_nonzero(model.tables["ids"].lookup(KEYS)) == 100
        with pytest.raises(errors.TableFull):
            step(model)


def test_a_checkpoint_keeps_the_choice_to_drop_keys_but_imposes_it_on_no_model(client, tmp_path):
    client.load(STORED, name="stored")
    client.load(client.save("stored", tmp_path / "again.npz").path, name="again")
    assert np.count_nonzero(step(client.model("again", rank=0))) == 100
    client.model("careful", tables=tables(100)).close()
    with pytest.raises(errors.SpecMismatch, match="when_full"):
        client.load(STORED, name="careful", replace=True)
    assert client.describe("careful").spec.tables[0].when_full == "raise"


def test_rows_that_do_not_fit_are_never_loaded_or_written_in_part(client):
    rows = np.ones((len(KEYS), 1), np.float32)
    for when_full in ("raise", "drop"):
        with pytest.raises(errors.InvalidArgument, match="do not fit"):
            client.model(when_full, tables=tables(100, when_full=when_full), initial_rows={"ids": (KEYS, rows)})
        table = client.model(f"empty {when_full}", tables=tables(100, when_full=when_full)).tables["ids"]
        with pytest.raises(errors.InvalidArgument, match="do not fit"):
            table.write(KEYS, rows)
        assert not table.contains(KEYS).any()


def test_a_change_keeps_the_limit_of_a_grown_table(client):
    with client.model("m", tables=tables(1000), rank=0) as model:
        step(model)
    with client.model("m", tables=tables(100, expire_after_steps=9), rank=0, change=paramserver.Change()) as model:
        assert set(step(model)) == {-2}
