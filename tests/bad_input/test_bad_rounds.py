"""Bad input where training goes in rounds: each is refused at once, says what was wrong, and changes nothing."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker import errors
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


def opened(client: paramserver.Client, name: str = "m", grace: float = 0, **more: Any) -> paramserver.Model:
    mode = paramserver.rounds(grace=grace)
    return client.model(name, ZEROS, optimizer=paramserver.sgd(1.0), mode=mode, initial=ZEROS, **more)


@pytest.mark.parametrize("weight", [0, -1, float("nan"), 1.5, True, 2**24 + 1, "3"])
def test_a_weight_that_is_none(client: paramserver.Client, weight: Any) -> None:
    with opened(client) as model:
        model.join()
        with pytest.raises(errors.InvalidArgument, match=r"weight .*expected a whole number from 1 to 16777216"):
            model.contribute(ZEROS, weight=weight)


def test_rounds_that_are_over_or_have_not_begun(client: paramserver.Client) -> None:
    with opened(client, "rounds") as model:
        model.join()
        model.contribute(ZEROS).result()
        with pytest.raises(
            errors.FailedPrecondition, match="cannot contribute to round 0: it is over; the current round is 1"
        ):
            model.contribute(ZEROS, of_round=0)
        with pytest.raises(errors.FailedPrecondition, match="cannot contribute to round 7: it has not begun"):
            model.contribute(ZEROS, of_round=7)


def test_who_is_no_member_and_who_is_one_already(client: paramserver.Client) -> None:
    with opened(client) as model:
        with pytest.raises(errors.FailedPrecondition, match="not a member of model 'm'; join"):
            model.contribute(ZEROS)
        model.join()
        with pytest.raises(errors.FailedPrecondition, match="has joined already"):
            model.join()
        with pytest.raises(errors.FailedPrecondition, match="trained in rounds, not in steps"):
            model.push_pull(ZEROS)


def test_a_delta_of_other_shapes(client: paramserver.Client) -> None:
    with opened(client) as model:
        model.join()
        with pytest.raises(errors.InvalidArgument, match=r"tensor 'w': expected shape \(9,\)"):
            model.contribute({"w": np.zeros(8, np.float32)})


def test_a_model_of_other_shapes(client: paramserver.Client) -> None:
    """The script was changed, and the run is still there."""
    opened(client).close()
    changed = {"w": np.zeros(8, np.float32)}
    with pytest.raises(errors.SpecMismatch, match=r"'m'"):
        client.model("m", changed, optimizer=paramserver.sgd(1.0), mode=paramserver.rounds(grace=0), initial=changed)


def test_two_processes_with_one_session(servers: str, tmp_path: Path) -> None:
    """A file is locked. A copy of it gives a member of its own: neither counts for the other."""
    file, copy = tmp_path / "session", tmp_path / "copy"
    with paramserver.connect(servers, session_file=file) as one:
        first = opened(one, "shared", grace=20)
        first.join()
        with pytest.raises(errors.SessionFileError, match="in use by another client"):
            paramserver.connect(servers, session_file=file)
        shutil.copy(file, copy)
        with paramserver.connect(servers, session_file=copy) as other:
            second = opened(other, "shared", grace=20)
            second.join()
            assert (first.rank, second.rank) == (0, 1)
            both = [model.contribute(ZEROS, weight=weight) for model, weight in ((first, 2), (second, 5))]
            assert [dict(future.result(timeout=30).members) for future in both] == [{0: 2, 1: 5}] * 2
            second.leave()
        first.leave()
    with paramserver.connect(servers) as after:
        assert not any(one.held for one in after.describe("shared").ranks)


def test_a_model_of_steps_has_no_members_and_one_of_rounds_no_ranks(client: paramserver.Client) -> None:
    with client.model("steps", ZEROS, optimizer=paramserver.sgd(1.0), initial=ZEROS) as steps:
        for call in (steps.join, steps.leave, lambda: steps.contribute(ZEROS)):
            with pytest.raises(errors.FailedPrecondition, match="trained in steps, not in rounds"):
                call()  # type: ignore[operator]
    with pytest.raises(errors.InvalidArgument, match=r"rank 0 of a model that is trained in rounds; join\(\)"):
        opened(client, rank=0)


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: paramserver.rounds(min_workers=0), "min_workers 0; expected 1 to 1024"),
        (lambda: paramserver.rounds(grace=-1), "grace -1; expected 0 to 86400 seconds"),
        (lambda: paramserver.rounds(grace=float("nan")), "grace nan"),
        (lambda: paramserver.bsp(min_workers=2), "min_workers 2 without elastic"),
        (lambda: paramserver.bsp(elastic=1), "elastic 1; expected True or False"),  # type: ignore[arg-type]
    ],
)
def test_modes_that_are_none(make: Callable[[], object], words: str) -> None:
    with pytest.raises(errors.InvalidArgument, match=words):
        make()


def test_more_workers_at_least_than_there_can_be() -> None:
    mode = paramserver.rounds(min_workers=5)
    with pytest.raises(errors.InvalidArgument, match="min_workers: expected 1 to 4, the ranks, received 5"):
        paramserver.Spec(ZEROS, paramserver.sgd(1.0), ranks=4, mode=mode)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"round_": 9}, "round: expected at most 0, received 9"),
        ({"weight": 2**24 + 1}, "weight: expected an integer from 0 to 16777216, received 16777217"),
        ({"rank": 64}, "rank: expected 0 to 63, received 64"),
        ({"lease_epoch": 9}, "does not hold the lease"),
    ],
)
def test_what_no_client_of_ours_says(client: paramserver.Client, change: dict[str, int], words: str) -> None:
    """The server checks it all again."""
    with opened(client, "checked") as model:
        model.join()
        engine: Any = model._engine
        assert isinstance(engine, MemberEngine)
        catalogue: Catalogue = engine._catalogue
        said = {"rank": 0, "lease_epoch": engine._lease.lease_epoch, "round_": 0, "weight": 1, "size_bytes": 0}
        ready = catalogue.ready(engine.model, wait_ms=0, **{**said, **change})
        with pytest.raises(errors.ParameterServerError, match=words):
            model._calls.result(model._calls.start(ready, 5.0, "ready"))
