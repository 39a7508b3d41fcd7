"""Online learning on one server with three data groups: alarms, the launcher, exports and backups."""

import asyncio
import json
import os
import re
import subprocess
import sys

import numpy as np
import pytest

import paramserver
from paramserver import Change, aio, errors
from paramserver.admin.backup_folder import BackupWriter
from paramserver.cli import main
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker.cluster import any_rank
from tests.process.online_helpers import COMPAT, DENSE, MODES, counter, dense, events, rows, table
from tests.process.small import SMALL
from tests.process.timeouts import CALM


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
