"""Invalid calls and arguments for training in rounds are rejected with their cause."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker.cluster.catalogue import Catalogue
from paramserver.worker.push.rounds import MemberEngine

ZEROS = {"w": np.zeros(9, np.float32)}


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    options = ServerOptions(flags=("--segment-bytes", str(1 << 20)))
    with Cluster(1, folder=tmp_path_factory.mktemp("bad-rounds"), options=options) as running:
        running.await_leaders(range(2))
        yield running.addresses[1]


@pytest.fixture
def client(servers: str) -> Iterator[paramserver.Client]:
    with paramserver.connect(servers) as connected:
        yield connected


def open_model(client: paramserver.Client, name: str = "m", grace: float = 0, **more: Any) -> paramserver.Model:
    mode = paramserver.rounds(grace=grace)
    return client.model(name, ZEROS, optimizer=paramserver.sgd(1.0), mode=mode, initial=ZEROS, **more)


@pytest.mark.parametrize("weight", [0, -1, float("nan"), 1.5, True, 2**24 + 1, "3"])
def test_invalid_contribution_weight_is_rejected(client: paramserver.Client, weight: Any) -> None:
    with open_model(client) as model:
        model.join()
        with pytest.raises(errors.InvalidArgument, match=r"weight .*expected a whole number from 1 to 16777216"):
            model.contribute(ZEROS, weight=weight)


def test_contribution_to_past_or_future_round_is_rejected(client: paramserver.Client) -> None:
    """During round 1, contributions to rounds 0 and 7 raise FailedPrecondition."""
    with open_model(client, "rounds") as model:
        model.join()
        model.contribute(ZEROS).result()
        with pytest.raises(
            errors.FailedPrecondition, match="cannot contribute to round 0: it is over; the current round is 1"
        ):
            model.contribute(ZEROS, of_round=0)
        with pytest.raises(errors.FailedPrecondition, match="cannot contribute to round 7: it has not begun"):
            model.contribute(ZEROS, of_round=7)


def test_calls_in_wrong_membership_state_are_rejected(client: paramserver.Client) -> None:
    """Contributing before `join`, joining twice and calling `push_pull` each raise FailedPrecondition."""
    with open_model(client) as model:
        with pytest.raises(errors.FailedPrecondition, match="not a member of model 'm'; join"):
            model.contribute(ZEROS)
        model.join()
        with pytest.raises(errors.FailedPrecondition, match="has joined already"):
            model.join()
        with pytest.raises(errors.FailedPrecondition, match="trained in rounds, not in steps"):
            model.push_pull(ZEROS)


def test_contribution_with_wrong_shape_is_rejected(client: paramserver.Client) -> None:
    with open_model(client) as model:
        model.join()
        with pytest.raises(errors.InvalidArgument, match=r"tensor 'w': expected shape \(9,\)"):
            model.contribute({"w": np.zeros(8, np.float32)})


def test_reopening_model_with_different_shape_is_rejected(client: paramserver.Client) -> None:
    """A modified script opens an existing run with a different tensor shape and gets SpecMismatch."""
    open_model(client).close()
    changed = {"w": np.zeros(8, np.float32)}
    with pytest.raises(errors.SpecMismatch, match=r"'m'"):
        client.model("m", changed, optimizer=paramserver.sgd(1.0), mode=paramserver.rounds(grace=0), initial=changed)


def test_session_file_is_locked_and_copy_is_separate_member(servers: str, tmp_path: Path) -> None:
    """A second client cannot open a session file that is in use. With a copy, it joins as a separate member."""
    file, copy = tmp_path / "session", tmp_path / "copy"
    with paramserver.connect(servers, session_file=file) as one:
        first = open_model(one, "shared", grace=20)
        first.join()
        with pytest.raises(errors.SessionFileError, match="in use by another client"):
            paramserver.connect(servers, session_file=file)
        shutil.copy(file, copy)
        with paramserver.connect(servers, session_file=copy) as other:
            second = open_model(other, "shared", grace=20)
            second.join()
            assert (first.rank, second.rank) == (0, 1)
            both = [model.contribute(ZEROS, weight=weight) for model, weight in ((first, 2), (second, 5))]
            assert [dict(future.result(timeout=30).members) for future in both] == [{0: 2, 1: 5}] * 2
            second.leave()
        first.leave()
    with paramserver.connect(servers) as after:
        assert not any(rank.held for rank in after.describe("shared").ranks)


def test_step_and_round_apis_cannot_be_mixed(client: paramserver.Client) -> None:
    """A model trained in steps rejects `join`, `leave` and `contribute`. A model trained in rounds rejects `rank`."""
    with client.model("steps", ZEROS, optimizer=paramserver.sgd(1.0), initial=ZEROS) as steps:
        for call in (steps.join, steps.leave, lambda: steps.contribute(ZEROS)):
            with pytest.raises(errors.FailedPrecondition, match="trained in steps, not in rounds"):
                call()  # type: ignore[operator]
    with pytest.raises(errors.InvalidArgument, match=r"rank 0 of a model that is trained in rounds; join\(\)"):
        open_model(client, rank=0)


@pytest.mark.parametrize(
    ("make", "pattern"),
    [
        (lambda: paramserver.rounds(min_workers=0), "min_workers 0; expected 1 to 1024"),
        (lambda: paramserver.rounds(grace=-1), "grace -1; expected 0 to 86400 seconds"),
        (lambda: paramserver.rounds(grace=float("nan")), "grace nan"),
        (lambda: paramserver.bsp(min_workers=2), "min_workers 2 without elastic"),
        (lambda: paramserver.bsp(elastic=1), "elastic 1; expected True or False"),  # type: ignore[arg-type]
    ],
)
def test_invalid_mode_options_are_rejected(make: Callable[[], object], pattern: str) -> None:
    with pytest.raises(errors.InvalidArgument, match=pattern):
        make()


def test_min_workers_above_rank_count_is_rejected() -> None:
    mode = paramserver.rounds(min_workers=5)
    with pytest.raises(errors.InvalidArgument, match="min_workers: expected 1 to 4, the ranks, received 5"):
        paramserver.Spec(ZEROS, paramserver.sgd(1.0), ranks=4, mode=mode)


@pytest.mark.parametrize(
    ("change", "pattern"),
    [
        ({"round_": 9}, "round: expected at most 0, received 9"),
        ({"weight": 2**24 + 1}, "weight: expected an integer from 0 to 16777216, received 16777217"),
        ({"rank": 64}, "rank: expected 0 to 63, received 64"),
        ({"lease_epoch": 9}, "does not hold the lease"),
    ],
)
def test_server_validates_ready_request(client: paramserver.Client, change: dict[str, int], pattern: str) -> None:
    """A request bypasses the client's validation. The server rejects its invalid round, weight, rank or lease."""
    with open_model(client, "checked") as model:
        model.join()
        engine: Any = model._engine
        assert isinstance(engine, MemberEngine)
        catalogue: Catalogue = engine._catalogue
        valid_fields = {"rank": 0, "lease_epoch": engine._lease.lease_epoch, "round_": 0, "weight": 1, "size_bytes": 0}
        ready = catalogue.ready(engine.model, wait_ms=0, **{**valid_fields, **change})
        with pytest.raises(errors.ParameterServerError, match=pattern):
            model._calls.result(model._calls.start(ready, 5.0, "ready"))
