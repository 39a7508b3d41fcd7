"""Tests the output and timeouts of `paramserver model` and `paramserver weights`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver.cli import codes, entry
from paramserver.cli.changes import ASK_TIMEOUT_S
from paramserver.cli.flags import Values
from paramserver.cli.models import models
from paramserver.errors import NotFound, Unavailable
from paramserver.model.spec import Mode
from paramserver.worker.cluster.catalogue import Round, RoundMember

BOTH = (RoundMember(0, 50, 1000), RoundMember(3, 20, 1000))
ROUNDS = [
    Round(7, 9, BOTH, ()),
    Round(8, 10, BOTH, (), blocks=((0, 1), (4, 3))),
    Round(8, 12, BOTH[:1], (3,), blocks=((1, 3),)),
    Round(9, 13, BOTH, (), blocks=()),
]


def test_rounds_table_lists_the_blocks_of_a_split_round(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Rank 3 contributed to only some blocks of round 8. The table has one row per set of members, with its block
    ranges.
    """

    @contextlib.contextmanager
    def connected(_values: Any) -> Iterator[Any]:
        yield SimpleNamespace(
            rounds=lambda _name: ROUNDS, fragments=lambda name: [SimpleNamespace(spec=SimpleNamespace(name=name))]
        )

    monkeypatch.setattr(models, "connected", connected)
    assert models._rounds(Values({"MODEL": "lm", "json": False}, frozenset())) == codes.OK
    shown = [line.split("  ") for line in capsys.readouterr().out.splitlines()]
    assert [[cell.strip() for cell in line if cell.strip()] for line in shown] == [
        ["round", "members and weights", "late", "bytes"],
        ["7", "0: 50, 3: 20", "-", "2000"],
        ["8, blocks 0, 4-6", "0: 50, 3: 20", "-", "2000"],
        ["8, blocks 1-3", "0: 50", "3", "1000"],
        ["9, no block", "0: 50, 3: 20", "-", "2000"],
    ]


@pytest.mark.parametrize(
    "args", [("model", "save", "m"), ("model", "load"), ("model", "delete"), ("weights", "publish")]
)
@pytest.mark.parametrize(("given", "waits"), [((), ASK_TIMEOUT_S), (("--timeout", "3"), 3)])
def test_long_running_commands_use_a_short_connect_timeout(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, args: tuple[str, ...], given: tuple[str, ...], waits: float
) -> None:
    """Commands that may run for a long time connect with the short query timeout, unless --timeout is given."""
    monkeypatch.chdir(tmp_path)
    np.savez("w.npz", w=np.zeros(3))
    timeouts = []

    def connect(_servers: str, *, timeout: float) -> Any:
        timeouts.append(timeout)
        raise Unavailable("no server answered")

    monkeypatch.setattr(paramserver, "connect", connect)
    assert entry.run([*args, "w.npz", "--servers", "127.0.0.1:7101", *given]) == codes.UNREACHABLE
    assert timeouts == [waits]


def test_waiting_for_a_missing_model_or_version_is_logged(capsys: pytest.CaptureFixture[str]) -> None:
    """A missing model and a model without a version each produce a timestamped line. A model has no version if its
    first publication was rejected.
    """

    def describe(name: str) -> Any:
        if name == "polcy":
            raise NotFound("no such model")
        return SimpleNamespace(spec=SimpleNamespace(mode=Mode.PUBLISHED), published=("1",) if name == "policy" else ())

    client: Any = SimpleNamespace(fragments=lambda name: [describe(name)])
    for name in ("policy", "polcy", "refused"):
        models.say_if_missing(client, name)
    lines = [line.partition(" ") for line in capsys.readouterr().err.splitlines()]
    assert all(datetime.fromisoformat(date).tzinfo is UTC for date, _, _ in lines)
    assert [text for _, _, text in lines] == [
        "paramserver: polcy does not exist yet; waiting for it",
        "paramserver: refused has no version yet; waiting for one",
    ]


def test_publish_passes_its_timeout_to_the_publisher(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The publisher gets the full --timeout to acquire its lease, so it can wait for a leader election."""
    timeouts = []

    def publisher(*_: object, timeout: float | None = None, **__: object) -> Any:
        timeouts.append(timeout)
        raise Unavailable("no leader")

    np.savez(tmp_path / "w.npz", w=np.zeros(3))
    monkeypatch.setattr(paramserver, "connect", lambda *_, **__: contextlib.nullcontext())
    monkeypatch.setattr("paramserver.worker.publish.publisher.Publisher", publisher)
    args = ["weights", "publish", str(tmp_path / "w.npz"), "--servers", "127.0.0.1:7101", "--timeout", "60"]
    assert entry.run(args) == codes.UNREACHABLE
    assert timeouts == [60]


@pytest.mark.parametrize("groups", [None, []], ids=["plain", "clipped"])
def test_a_model_of_tables_is_shown_without_an_optimizer_of_its_own(groups) -> None:
    tables = {"w": paramserver.table(1, paramserver.ftrl(0.5), max_rows=100)}
    spec = paramserver.Spec({}, paramserver.sgd(0.5), tables=tables, param_groups=groups).named("clicks")
    model = SimpleNamespace(spec=spec, model=1, generation=1, open=True, rates=(), shards=(), ranks=())
    assert "sgd" not in str(models._as_json(model)).lower()
