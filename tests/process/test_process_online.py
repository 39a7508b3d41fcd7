"""Online learning on one server with three data groups: overflow, positions, resuming, changes and exports."""

import asyncio
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver import Change, NonFinite, aio, errors
from paramserver.admin.backup_folder import BackupWriter
from paramserver.cli import main
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker import plain_data
from paramserver.worker.api.model.model import steps_of
from paramserver.worker.checkpoint import files
from paramserver.worker.cluster import any_rank
from paramserver.worker.push import gradients
from paramserver.worker.push.group_step import GroupStep
from paramserver.worker.tables import gradient as row_gradients
from tests.process.small import SMALL
from tests.process.timeouts import CALM

COMPAT = Path(__file__).parents[1] / "compat"
DENSE = {"a": np.zeros(2, np.float32), "b": np.zeros(3, np.float32)}
WIDE = {"w": np.zeros(3 * 1024, np.float32)}
"""One block in each data group."""
MODES = {"bsp": paramserver.bsp(), "asp": paramserver.asp(), "ssp": paramserver.ssp(1)}
ELASTIC = paramserver.bsp(elastic=True)


@pytest.fixture(scope="module")
def cluster():
    flags = (*SMALL.flags, *CALM, "--groups", "3", "--lease-ms", "2000")
    with Cluster(1, options=ServerOptions(flags=flags)) as running:
        yield running


@pytest.fixture
def client(cluster):
    with paramserver.connect(cluster.endpoints, timeout=100) as connected:
        yield connected


@pytest.fixture
def cli(cluster):
    def run(*words):
        done = cluster.command(*map(str, words), timeout_s=100)
        return done.returncode, done.stdout + done.stderr

    return run


def table(optimizer, **options):
    return paramserver.table(1, optimizer, **{"max_rows": 1000, "init_scale": 0} | options)


def rows(keys, value):
    return {"t": (list(keys), np.full((len(keys), 1), value, np.float32))}


def dense(value):
    return {"a": np.ones(2, np.float32), "b": np.array([1, value, 1], np.float32)}


def mixed(client, name, **options):
    tables = {"t": table(paramserver.ftrl(0.1))}
    return client.model(name, optimizer=paramserver.adam(0.1), initial=DENSE, tables=tables, rank=0, **options)


# --- overflow


@pytest.mark.parametrize("mode", [*MODES.values(), ELASTIC], ids=str)
def test_gradient_that_would_overflow_is_rejected_with_its_name(client, mode):
    model = mixed(client, f"rejected {mode}", mode=mode, ranks=1)
    with pytest.raises(errors.NonFinite, match=r"tensor 'b' at element 1, above .* would overflow the optimizer"):
        model.push(dense(1e20), rows=rows([7], 1))
    with pytest.raises(errors.NonFinite, match=r"table 't' at key 7, above .* would overflow the optimizer"):
        model.push(dense(1), rows=rows([7] * 100, 1e18))
    model.push(dense(1), rows=rows([7], 1)).result()
    assert (model.step, model.counts.rejected) == (1, 2)


def test_round_rejects_a_contribution_that_would_overflow(client):
    model = client.model("rounds", optimizer=paramserver.adam(0.1), initial=DENSE, mode=paramserver.rounds())
    model.join()
    with pytest.raises(errors.NonFinite, match="tensor 'b'"):
        model.contribute(dense(1e20))


def test_gradient_that_would_overflow_is_skipped(client):
    model = mixed(client, "skipped", non_finite=NonFinite.SKIP)
    model.push(dense(1e20), rows=rows([7], 1)).result()
    weights = model.push_pull(dense(1), rows=rows([7], 1e20)).result()
    assert (model.step, model.counts.skipped, weights.flat.any(), model.totals().rows) == (2, 2, False, {"t": 0})


@pytest.mark.parametrize("option", ["clip_norm", "max_grad_norm"])
def test_large_gradient_is_accepted_if_it_is_clipped(client, option):
    model = mixed(client, option, **{option: 1.0})
    weights = model.push_pull(dense(1e25), rows=rows([7], 1e25)).result()
    assert (weights["b"][1], model.tables["t"].lookup([7])[0, 0]) == pytest.approx((-0.1, -0.0414), abs=1e-3)


@pytest.mark.parametrize(("values", "named"), [((1e20, 1), "tensor 'b' element 1"), ((1, 1e20), "table 't' at key 7")])
def test_leader_rejects_the_overflow_of_an_older_client(client, monkeypatch, values, named):
    monkeypatch.setattr(gradients, "dense_limit", lambda *_: np.inf)
    monkeypatch.setattr(row_gradients, "row_limit", lambda *_: np.inf)
    with pytest.raises(errors.NonFinite, match=f"do not overflow the optimizer.*{named}"):
        mixed(client, named).push(dense(values[0]), rows=rows([7], values[1])).result()


def test_alarm_names_what_has_overflowed_until_it_is_repaired(cluster, client, caplog):
    """Each gradient is acceptable, but Adagrad's sums of their squares overflow. The test follows the runbook."""

    def opened(change=None):
        optimizer = paramserver.adagrad(0.1)
        tables = {"t": table(optimizer)}
        return client.model("sums", optimizer=optimizer, initial=DENSE, tables=tables, rank=0, change=change)

    def alarms():
        return [one for one in cluster.status(1).alarms if "'sums' has overflowed" in one]

    with opened() as model:
        for _ in range(40):
            model.push(dense(9e18), rows=rows([7], 9e18)).result()
        found = " ".join(cluster.wait_for(lambda: alarms() if len(alarms()) == 2 else None, "two alarms", 100))
        assert "of tensor 'b' are not finite" in found
        assert "of key 7 are not finite" in found
        assert caplog.text.count("has overflowed") == 2
        model.tables["t"].delete([7])
    opened(Change(fresh=["b"], name="after the overflow"))
    cluster.wait_for(lambda: not alarms() or None, "the end of the alarms", 100)


# --- positions


def counter(client, name, mode, rank=0, **options):
    options = {"ranks": 1, "block_bytes": 4096} | options
    return client.model(name, optimizer=paramserver.sgd(1.0), initial=WIDE, mode=mode, rank=rank, **options)


def events(count):
    return {"w": np.full(3 * 1024, -count, np.float32)}


def push_half(client, model, monkeypatch, count, position):
    """Push to the first data group only, and close the handle."""
    next_frame, step = GroupStep.next_frame, model.step
    with monkeypatch.context() as patch:
        patch.setattr(GroupStep, "next_frame", lambda self: next_frame(self) if 0 in self.unacknowledged else None)
        model.push(events(count), position=position)
        while client.model(model.name).pull(consistency=paramserver.LINEARIZABLE).versions[0] <= step:
            pass
        model.close()


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.rotating(2)
def test_half_a_push_is_repeated_exactly_also_from_a_checkpoint(client, mode, monkeypatch, tmp_path):
    model = counter(client, f"half {mode}", MODES[mode])
    assert (model.position, model.pending_position) == (None, None)
    model.push_pull(events(3), position={0: 1, 1: 2}).result()
    assert (model.position, model.pending_position) == ({0: 1, 1: 2}, None)
    push_half(client, model, monkeypatch, 4, {0: 5, 1: 2})
    client.save(model.name, tmp_path / "half.npz", **({"step": 1} if mode == "bsp" else {}))
    client.load(tmp_path / "half.npz", name=f"loaded {mode}")
    for name in (model.name, f"loaded {mode}"):
        with client.model(name, rank=0) as again:
            assert (again.position, again.pending_position) == ({0: 1, 1: 2}, {0: 5, 1: 2})
            for other in (None, {0: 6, 1: 2}):
                with pytest.raises(errors.FailedPrecondition, match="interrupted push"):
                    again.push(events(5), position=other)
            assert set(again.push_pull(events(4), position={1: 2, 0: 5}).result()["w"]) == {7}
            again.push(events(0)).result()
        with client.model(name, rank=0) as again:
            assert (again.step, again.position, again.pending_position) == (3, {0: 5, 1: 2}, None)


def test_change_waits_for_half_a_batch_to_be_completed(client, monkeypatch):
    push_half(client, counter(client, "changed", paramserver.asp()), monkeypatch, 4, 4)
    added = {"tables": {"t": table(paramserver.sgd(1))}, "change": Change()}
    with pytest.raises(errors.FailedPrecondition, match="only a part of the last batch of rank 0"):
        counter(client, "changed", paramserver.asp(), **added)
    with counter(client, "changed", paramserver.asp()) as model:
        model.push(events(4), position=4).result()
    model = counter(client, "changed", paramserver.asp(), **added)
    assert (model.position, set(model.pull()["w"])) == (4, {4})


def test_no_block_is_sent_before_the_position_is_durable(client, monkeypatch):
    model = counter(client, "order", paramserver.asp())
    monkeypatch.setattr(type(model._engine.values), "put", lambda *_: asyncio.Event().wait())
    with pytest.raises(errors.DeadlineExceeded, match="position of step 0 is not stored"):
        model.push(events(1), position=1, timeout=0.2).result()
    assert client.model("order").totals().pushes == 0


def test_rejected_push_stores_no_position(client):
    model = counter(client, "unsent", paramserver.asp())
    with pytest.raises(errors.NonFinite):
        model.push(events(np.nan), position=1)
    with pytest.raises(errors.InvalidArgument, match="position takes at least"):
        model.push(events(1), position="x" * 70_000)
    step = model.begin(position=2)
    step.put("w", events(2)["w"])
    step.finish().result()
    assert (model.position, model.pending_position) == (2, None)
    with pytest.raises(errors.FailedPrecondition, match="rank"):
        _ = client.model("unsent").position


def test_elastic_rank_repeats_only_a_batch_whose_outcome_is_unknown(client, monkeypatch, caplog):
    """Rank 1 leaves twice, and rank 0 continues alone. The second time, the push of rank 1 was not sent."""

    def opened(rank):
        return counter(client, "elastic", ELASTIC, rank, ranks=2)

    with opened(1) as leaving:
        leaving.push(events(1), position=1).result()
    with opened(0) as other:
        other.push(events(1)).result()
    leaving = opened(1)
    assert (leaving.position, leaving.pending_position, "may count twice" in caplog.text) == (1, None, False)
    with monkeypatch.context() as patch:
        patch.setattr(GroupStep, "next_frame", lambda self: None)
        leaving.push(events(1), position=2)
        while steps_of(leaving).get_record(2, "position", 1, None)[0].step < 2:
            pass
        leaving.close()
    with opened(0) as other:
        other.push(events(1)).result()
    leaving = opened(1)
    assert (leaving.position, leaving.pending_position, "may count twice" in caplog.text) == (1, 2, True)


def test_asyncio_client_stores_positions_and_a_backup_keeps_them(cluster, tmp_path):
    async def train(servers, position):
        async with aio.connect(servers) as client:
            model = await counter(client, "awaited", paramserver.asp())
            before = model.position, model.pending_position
            await model.push(events(1), position=position)
            await model.push_pull(events(1), position=position + 1)
            return (*before, model.position, (await model.totals()).pushes)

    with Cluster(1, options=SMALL) as old:
        assert asyncio.run(train(old.endpoints, 10)) == (None, None, 11, 2)
        assert old.command("backup", "create", str(tmp_path / "backup"), timeout_s=100).returncode == 0
    with Cluster(1, options=SMALL) as new:
        assert new.command("backup", "restore", str(tmp_path / "backup"), timeout_s=100).returncode == 0
        assert asyncio.run(train(new.endpoints, 20)) == (11, None, 21, 4)


def test_each_rank_keeps_its_position_when_ranks_are_added(client):
    models = [counter(client, "resized", paramserver.bsp(), rank, ranks=2) for rank in range(2)]
    for pushed in [model.push(events(1), position=10 + model.rank) for model in models]:
        pushed.result()
    for model in models:
        model.close()
    options = {"ranks": 3, "change": Change(ranks=3)}
    assert [counter(client, "resized", paramserver.bsp(), rank, **options).position for rank in range(3)] == [
        10,
        11,
        None,
    ]


def test_stored_positions_are_read(client):
    client.load(COMPAT / "checkpoint-positions.npz", name="stored positions")
    model = client.model("stored positions", rank=0)
    assert (model.position, model.pending_position) == ({0: 1, 1: 2}, {0: 5, 1: 2})
    (record,) = files.read(COMPAT / "checkpoint-positions.npz").records
    assert (record.key, record.step, len(plain_data.loads(record.value))) == ("position", 1, 2)


# --- resuming


def test_any_rank_is_the_launchers_unless_a_live_worker_holds_it(cluster, client, monkeypatch, caplog):
    """The first worker is killed without a session file, so its successor waits for the lease to end."""
    monkeypatch.setenv("PARAMSERVER_RANK", "2")
    with paramserver.connect(cluster.endpoints) as killed:
        model = counter(killed, "launched", paramserver.asp(), "any", ranks=4)
        model.push(events(1)).result()
        killed.close(release=False)
    model = client.model("launched", rank="any")
    assert (model.rank, model.step, caplog.text) == (2, 1, "")
    monkeypatch.setattr(any_rank, "is_kept_by_this_process", lambda *_: False)
    with paramserver.connect(cluster.endpoints, timeout=100) as other:
        assert other.model("launched", rank="any").rank == 0
    assert "the launcher's rank 2 is rank 0 of model 'launched'" in caplog.text
    assert re.search("begins the new rank 0 .* at step 0.*pass it as rank=", caplog.text)


@pytest.mark.parametrize("mode", ["bsp()", "ssp(1)"])
@pytest.mark.rotating(1)
def test_launcher_names_a_finished_rank_and_does_not_restart(cluster, mode):
    """Rank 1 has more steps than rank 0. It fails once the launcher has named the cause."""
    script = f"""
import os, numpy as np, paramserver
rank, one = int(os.environ["RANK"]), {{"w": np.ones(1, np.float32)}}
print("process", os.getpid(), "is rank", rank)
with paramserver.connect(timeout=100) as client:
    options = dict(optimizer=paramserver.sgd(1), mode=paramserver.{mode}, initial=one)
    model = client.model("uneven {mode}", ranks=2, rank=rank, **options)
    for step in model.steps(2 + 5 * rank):
        model.push(one).result()
"""
    command = [sys.executable, "-m", "paramserver", "launch", "-n", "2", "--cold-restarts", "--servers"]
    job = cluster.start_child(f"launch {mode}", [*command, cluster.endpoints, "--", sys.executable, "-c", script])
    cluster.wait_for(lambda: "rank 1 waits for rank 0, which has finished" in job.output() or None, "the cause", 100)
    os.kill(int(re.search(r"process (\d+) is rank 1", job.output())[1]), 9)
    assert job.wait(100) == 137
    assert "no restart, because it would wait again" in job.output()
    assert "restart 1 of" not in job.output()


def test_asp_worker_command_resumes_without_a_rank(cluster, tmp_path):
    command = [sys.executable, "-m", "paramserver", "worker", "--mode", "asp", "--servers", cluster.endpoints]
    environment = os.environ | {"XDG_STATE_HOME": str(tmp_path)}
    for steps in (3, 5):
        done = subprocess.run([*command, "--steps", str(steps)], env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
    assert "5 steps (3 before this start)" in done.stdout


def test_reader_and_model_show_get_the_totals(client, cli):
    tables = {"t": table(optimizer := paramserver.ftrl(0.1, l1=0.5))}
    for rank, pushes in enumerate((2, 3)):
        model = client.model("totals", tables=tables, mode=paramserver.asp(), rank=rank)
        for step in range(pushes):
            model.push(rows=rows([10 * rank + step], 1)).result()
    totals = client.model("totals").totals()
    assert (totals.pushes, totals.rows, totals.optimizers) == (5, {"t": 5}, {"t": optimizer})
    shown = cli("model", "show", "totals")[1]
    assert "pushes of all ranks: 5" in shown
    assert "no dense parameters\none update per push" in shown, "the unused dense optimizer is omitted"
    assert json.loads(cli("model", "show", "totals", "--json")[1])["pushes"] == 5


# --- changes


def tuned(client, name, optimizer, change=None):
    return client.model(name, tables={"t": table(optimizer)}, mode=paramserver.asp(), rank=0, change=change)


def test_higher_l1_keeps_the_state_and_gives_the_weights_of_ftrl(client, tmp_path):
    """After one push, z is the gradient for any `l1`. The changed model equals one that always had that `l1`."""
    first, second = (
        ([1, 2, 3], np.array([[0.5], [2], [-8]], np.float32)),
        ([1, 2, 3], np.full((3, 1), 0.25, np.float32)),
    )
    low, high = paramserver.ftrl(0.1, l1=0.1), paramserver.ftrl(0.1, l1=3, l2=0.5)
    with tuned(client, "l1", low) as model, tuned(client, "always", high) as always:
        model.push(rows={"t": first}, position=3).result()
        always.push(rows={"t": first}).result()
    with pytest.raises(errors.SpecMismatch, match=r"Change\(\)"):
        tuned(client, "l1", high)
    with tuned(client, "l1", high, Change(name="sparser")) as model, tuned(client, "always", high) as always:
        assert (model.step, model.position, model.tables["t"].lookup([1, 2]).any()) == (1, 3, False)
        assert "set l1=3.0 for t instead of 0.1, l2=0.5" in str(model.spec.history[-1])
        for one in (model, always):
            one.push(rows={"t": second}).result()
            one.save(tmp_path / f"{one.name}.npz")
    with np.load(tmp_path / "l1.npz") as changed, np.load(tmp_path / "always.npz") as expected:
        for name in ("weights", "optimizer/linear", "optimizer/square_sum"):
            assert changed[f"tables/t/{name}"].tobytes() == expected[f"tables/t/{name}"].tobytes()
    with pytest.raises(errors.InvalidArgument, match=r"the script has l1=0\.1"):
        tuned(client, "l1", low, Change(name="sparser"))


def test_change_sets_a_tables_rate_but_not_its_kind_of_optimizer(client):
    with tuned(client, "rate", paramserver.adagrad(1.0)) as model:
        model.push(rows=rows([1], 3)).result()
    with tuned(client, "rate", paramserver.adagrad(0.5), Change()) as model:
        model.push(rows=rows([1], 4)).result()
        assert model.tables["t"].lookup([1])[0, 0] == pytest.approx(-1 - 0.5 * 4 / 5)
    with pytest.raises(errors.InvalidArgument, match="was trained with Adagrad"):
        tuned(client, "rate", paramserver.ftrl(0.5), Change(name="another optimizer"))


# --- exports and backups


@pytest.mark.parametrize("mode", ["bsp", "asp"])
@pytest.mark.rotating(1)
def test_export_has_the_live_rows_and_every_hint_leads_to_it(client, cli, mode, tmp_path):
    name, path, keys = f"shop {mode}", tmp_path / "shop.safetensors", np.arange(-50, 50)
    tables = {
        "t": table(paramserver.adam(0.1), init_scale=0.3, seed=5),
        "empty": table(paramserver.sgd(1), init_scale=1),
    }
    model = client.model(name, optimizer=paramserver.sgd(1), initial=DENSE, tables=tables, rank=0, mode=MODES[mode])
    live = model.push_pull(dense(2), rows=rows(range(-5, 20), 1), partial=True).result()
    assert cli("model", "save", name, path, "--weights-only")[0] == 0
    with pytest.raises(errors.CheckpointError, match="write it with `paramserver model export`"):
        paramserver.load_weights(path)
    assert "omit --version" in cli("model", "export", name, path, "--version", 1)[1]
    for flags, tolerance in (((), 0), (("--dtype", "int8"), 0.01)):
        assert cli("model", "export", name, path, *flags)[0] == 0
        weights = paramserver.load_weights(path)
        assert (set(weights), weights["b"].tolist()) == ({"a", "b"}, live["b"].tolist())
        for one in tables:
            assert np.abs(weights.tables[one].lookup(keys) - model.tables[one].lookup(keys)).max() <= tolerance
    assert "`paramserver serve --weights`" in cli("weights", "publish", path)[1]
    path.write_bytes(path.read_bytes().replace(b'seed\\":5', b'seed\\":6'))
    with pytest.raises(errors.CheckpointError, match="digest"):
        paramserver.load_weights(path)


def test_stored_export_with_shared_tables_is_read():
    weights = paramserver.load_weights(COMPAT / "export-2.safetensors")
    found = {name: one.lookup([4, 5]).tolist() for name, one in weights.tables.items()}
    assert (list(weights), found) == ([], {"a": [[0, 0], [0, 0]], "b": [[0, 0], [1, 1]]})


def test_backup_counts_rows_in_its_check_of_free_space(cluster, client, monkeypatch, capsys, tmp_path):
    """The rows take 2.4 MB, and as much again in temporary files."""
    tables = {"t": table(paramserver.adagrad(0.1), max_rows=100_000)}
    client.model("large", tables=tables, rank=0).push(rows=rows(range(100_000), 1)).result()
    monkeypatch.setattr(BackupWriter, "free_bytes", lambda self: 4_000_000)
    assert main(["backup", "create", str(tmp_path / "backup"), "--servers", cluster.endpoints])
    assert int(re.search(r"the backup needs (\d+) bytes", capsys.readouterr().err)[1]) >= 4_800_000
