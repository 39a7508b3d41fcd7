"""A FailedPrecondition of a current server reaches the caller, and is not taken for the sign of an older server."""

import contextlib

import numpy as np
import pytest

import paramserver
from paramserver.cli import codes
from paramserver.cli.models import rows
from paramserver.common.errors import Reason, Refusal
from paramserver.errors import FailedPrecondition, NotFound
from paramserver.worker.adapters.run_identity import RunIdentity
from paramserver.worker.cluster.catalogue import Catalogue
from paramserver.worker.cluster.rank_values import RankValueCalls
from paramserver.worker.push.rounds import MemberEngine
from paramserver.worker.tables.edits import RowEditor
from paramserver.worker.transport.refusals import to_error

ZEROS = {"w": np.zeros(2, np.float32)}
CONFLICT = Refusal(Reason.CONFLICT, "the real cause")


@pytest.fixture
def reject(monkeypatch):
    """Make the calls of an async method fail with a server's error, if `when` accepts their arguments."""

    def install(owner, name, refusal=CONFLICT, when=lambda *_: True):
        method = getattr(owner, name)

        async def rejecting(self, *arguments, **options):
            if when(*arguments):
                raise to_error(refusal)
            return await method(self, *arguments, **options)

        monkeypatch.setattr(owner, name, rejecting)

    return install


@pytest.mark.parametrize(
    ("refusal", "expected"), [(CONFLICT, FailedPrecondition), (Refusal(Reason.FORBIDDEN, "another job's"), NotFound)]
)
def test_a_search_for_fragments_skips_only_a_model_of_another_job(client, reject, refusal, expected):
    reject(Catalogue, "describe", refusal, lambda name: name == "run.0")
    with pytest.raises(expected):
        client.fragments("run")


def test_a_run_does_not_resume_unchecked_if_its_record_is_unreadable(client, reject):
    model = client.model("m", ZEROS, optimizer=paramserver.sgd(1.0), initial=ZEROS, rank=0, ranks=1)
    model.push_pull(ZEROS).result()
    reject(RankValueCalls, "get")
    with pytest.raises(FailedPrecondition, match="the real cause"):
        RunIdentity(client, model, {}, b"", lambda: False, None)


def test_table_read_reports_why_it_cannot_find_the_stored_keys(client, reject, monkeypatch):
    tables = {"t": paramserver.table(1, paramserver.sgd(1.0), max_rows=100)}
    client.model("m", tables=tables, mode=paramserver.asp(), rank=0, ranks=1)
    monkeypatch.setattr(rows, "connected", lambda *_: contextlib.nullcontext(client))
    reject(RowEditor, "contains")
    with pytest.raises(codes.CommandError, match="the real cause"):
        rows._read({"MODEL": "m", "TABLE": "t", "keys": [1], "timeout": 10, "allow_stale": False, "json": True})


def test_a_rejected_exclusion_does_not_make_all_members_skip_the_round(client, reject):
    options = {"mode": paramserver.rounds(), "non_finite": paramserver.NonFinite.SKIP}
    model = client.model("m", ZEROS, optimizer=paramserver.sgd(1.0), initial=ZEROS, **options)
    model.join()
    reject(MemberEngine, "contribute", when=lambda _kind, _gradient, weight, *_: not weight)
    with pytest.raises(FailedPrecondition, match="the real cause"):
        model.contribute({"w": np.full(2, np.nan, np.float32)}).result()
