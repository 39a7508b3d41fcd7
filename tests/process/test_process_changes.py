"""Recorded changes (T10 changes-once) and edits of rows (T8 edits-once) with commands and backups."""

import asyncio
import json

import pytest

import paramserver
from paramserver import Change, cli
from paramserver.admin.backup_folder import BackupError, BackupWriter
from paramserver.errors import FailedPrecondition
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker.api.model import changes as model_changes
from paramserver.worker.checkpoint import files
from tests.process.changes_helpers import COMPAT, NAMES, ROW, day, opened, step
from tests.process.every_group import EveryGroupCluster


@pytest.fixture(scope="module")
def cluster():
    with EveryGroupCluster(1, options=ServerOptions(flags=("--groups", "2"))) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster):
    with paramserver.connect(cluster.endpoints, timeout=100) as connected:
        yield connected


def test_a_change_runs_once_and_is_logged_shown_and_saved(cluster, client, tmp_path, caplog, capsys):
    name, first, second = next(NAMES), Change(fresh=["top"]), Change({"user": "buyer"})
    day(client, name)
    assert day(client, name, first) == {"low": 2, "top": 1}
    assert day(client, name, first, tables=["user", "city"]) == {"low": 3, "top": 2}
    assert day(client, name, [first, second], tables=["buyer", "city"]) == {"low": 4, "top": 3}
    client.save(name, tmp_path / "saved.npz")
    client.load(tmp_path / "saved.npz", name=(name := next(NAMES)))
    assert day(client, name, [first, second], tables=["buyer", "city"]) == {"low": 5, "top": 4}
    again = Change(remove=["city"], fresh=["top"], name="again")
    assert [day(client, name, again, tables=["buyer"])["top"] for _ in range(2)] == [1, 2]
    for flags in ([], ["--json"]):
        assert cli.main(["model", "show", name, "--servers", cluster.endpoints, *flags]) == 0
    shown = capsys.readouterr().out
    for text in ("1: reset top", "2: added city", "3: renamed user to buyer", "5: removed city; reset top"):
        assert (caplog.text.count(f"step {text}"), shown.count(f"step {text}")) == (1, 1)
    assert json.loads(shown.splitlines()[-1])["changes"][-1]["changes"][0]["name"] == "again"


@pytest.mark.parametrize("overtaken", [True, False], ids=["another worker changed it", "its load expired"])
def test_a_worker_that_lost_its_turn_looks_again(cluster, client, monkeypatch, overtaken):
    day(client, name := next(NAMES))
    claims, apply_change = [], model_changes.apply_change

    async def granted(claim):
        claims.append(claim)

    async def interrupted(*arguments):
        monkeypatch.setattr(model_changes, "apply_change", apply_change)
        if not overtaken:
            claims[0].lost = "its lease was not renewed in time"
            raise FailedPrecondition("the lease of this load expired", "load the checkpoint again")
        with paramserver.connect(cluster.endpoints, timeout=100) as other:
            await asyncio.to_thread(day, other, name, Change(fresh=["top"]))
        return await apply_change(*arguments)

    monkeypatch.setattr(model_changes.Claim, "granted", granted)
    monkeypatch.setattr(model_changes, "apply_change", interrupted)
    assert day(client, name, Change(fresh=["top"])) == {"low": 2 + overtaken, "top": 1 + overtaken}


def test_commands_report_existing_rows_and_take_negative_numbers(cluster, client, capsys):
    opened(client, name := next(NAMES)).close()
    for words, expected in (
        ("write --keys -5,7 --rows -0.5,2;1,1", {"wrote": 2}),
        ("delete --keys -6,7", {"deleted": 1}),
        (
            "read --keys -5,7",
            {"keys": [-5, 7], "rows": [[-0.5, 2], [0, 0]], "stored": [True, False], "confirmed": True},
        ),
    ):
        verb, *flags = words.split()
        assert cli.main(["table", verb, name, "user", *flags, "--json", "--servers", cluster.endpoints]) == 0
        assert json.loads(capsys.readouterr().out) == expected
    assert cli.main(["table", "write", name, "user", "--keys", "1", "--servers", cluster.endpoints]) == 2


def test_a_write_resets_optimizer_state_and_two_changes_reset_a_table(cluster, client, capsys):
    """The guide's recipe empties one table. The other keeps its rows, and its counters start again."""
    name, tables = next(NAMES), ("user", "item")

    def counters():
        assert cli.main(["status", "--json", "--servers", cluster.endpoints]) == 0
        shown = json.loads(capsys.readouterr().out)["tables"]
        own = (one for one in shown if one["model_name"] == name)
        return {one["table"]: (one["rows"], one["admitted"], one["evicted"]) for one in own}

    with opened(client, name, tables=tables) as model:
        step(model)
        first = (user := model.tables["user"]).lookup([1])
        user.write([1], first)
        step(model)
        assert user.lookup([1]).tolist() == (2 * first).tolist() != model.tables["item"].lookup([1]).tolist()
        model.tables["item"].write([2], ROW)
        model.tables["item"].delete([2])
        assert counters() == {"user": (1, 1, 0), "item": (1, 2, 1)}
    reset = [Change(remove=["user"], name="drop users"), Change(name="add users again")]
    with opened(client, name, reset, tables=tables):
        assert counters() == {"user": (0, 0, 0), "item": (1, 1, 0)}


def test_a_resumed_backup_or_restore_notices_edits(tmp_path, monkeypatch, capsys):
    def interrupted(_):
        raise BackupError("interrupted")

    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints) as client:
        where = [str(tmp_path / "backup"), "--servers", cluster.endpoints]
        step(model := opened(client, "clicks"))
        with monkeypatch.context() as patch:
            patch.setattr(BackupWriter, "finish", interrupted)
            assert cli.main(["backup", "create", *where]) != 0
        model.tables["user"].delete([1])
        model.tables["user"].write([2], ROW)
        assert cli.main(["backup", "create", *where]) == 0
        client.delete("clicks", force=True)
        assert cli.main(["backup", "restore", *where]) == 0
        table = client.model("clicks").tables["user"]
        assert table.contains([1, 2]).tolist() == [False, True]
        table.delete([2])
        assert cli.main(["backup", "restore", *where]) != 0
        assert "differs from the backup" in capsys.readouterr().err


def test_a_checkpoint_of_version_8_has_a_history_and_two_cohorts():
    saved = files.read(COMPAT / "checkpoint-8.npz")
    assert [str(one) for one in saved.spec.history] == ["step 1: reset top (Change(fresh=['top'], name='first'))"]
    assert saved.scalars[0].tolist() == pytest.approx([0.9**2, 0.999**2, 0.9, 0.999])
