"""Models and ranks whose push streams cannot all be open at once are rejected."""

import contextvars
from dataclasses import replace
from types import SimpleNamespace

import pytest

import paramserver
from paramserver.common.errors import Refusal
from paramserver.model.spec import Mode
from paramserver.server.calls.admission import IDENTITY
from paramserver.server.calls.limits import Limits
from paramserver.server.catalogue.state import Lease
from paramserver.server.rpc.stream_capacity import StreamCapacity
from tests.unit.server.shard.kit import model_spec

GROUPS = tuple(range(1, 49))


def capacity(nodes=1, **limits):
    return StreamCapacity(Limits(**{"streams_max": 384} | limits), lambda _: range(nodes))


def model(**spec):
    built_spec = model_spec(blocks=48, **spec)
    return SimpleNamespace(model=1, spec=built_spec, groups=GROUPS, leases=[Lease()] * built_spec.ranks)


def claim(checks, of, rank, identity):
    def run():
        IDENTITY.set(identity)
        with checks.claiming(of, rank):
            of.leases[rank] = Lease(epoch=1, session=1, held=True)

    contextvars.copy_context().run(run)


def test_a_new_model_with_tables_needs_streams_for_one_group_per_node():
    table = paramserver.table(2, paramserver.sgd(1.0), max_rows=100).named("ids")
    spec = replace(model_spec(ranks=64, blocks=48), tables=(table,))
    capacity(nodes=3, streams_max=64).check_new(spec, GROUPS)
    with pytest.raises(Refusal, match="need 64 push streams"):
        capacity(nodes=3, streams_max=63).check_new(spec, GROUPS)


def test_new_model_is_rejected_if_its_streams_exceed_node_limits():
    """A node needs one stream per rank for each group that it leads. Eight ranks on 48 groups fit in 384 streams,
    but nine do not.
    """
    capacity().check_new(model_spec(ranks=8, blocks=48), GROUPS)
    capacity().check_new(model_spec(ranks=128, blocks=3), GROUPS)
    capacity(nodes=3).check_new(model_spec(ranks=24, blocks=48), GROUPS)
    with pytest.raises(
        Refusal, match=r"9 ranks .* need 432 push streams .* 48 of its groups, but --streams-max is 384"
    ):
        capacity().check_new(model_spec(ranks=9, blocks=48), GROUPS)
    with pytest.raises(Refusal, match="--calls-max is 100"):
        capacity(calls_max=100).check_new(model_spec(ranks=8, blocks=48), GROUPS)


def test_the_ranks_of_one_identity_must_fit_in_its_share():
    checks, fixed = capacity(), model(ranks=6)
    for rank in (0, 1, 2, 3, 4, 4):
        claim(checks, fixed, rank, "job")
    with pytest.raises(Refusal, match=r"288 push streams .* 257 of --streams-max 384"):
        claim(checks, fixed, 5, "job")
    claim(checks, fixed, 5, "another host")


def test_elastic_model_rejects_only_the_worker_that_exceeds_the_limit():
    """Eight workers fit. A ninth is rejected while the eighth's claim is pending, and accepted once that claim is
    abandoned.
    """
    checks, elastic = capacity(identity_percent=100), model(ranks=64, mode=Mode.ELASTIC)
    checks.check_new(elastic.spec, GROUPS)
    for rank in range(7):
        claim(checks, elastic, rank, "job")
    with checks.claiming(elastic, 7), pytest.raises(Refusal, match="9 ranks"):
        claim(checks, elastic, 8, "job")
    claim(checks, elastic, 8, "job")


def test_a_drain_must_leave_enough_streams_for_the_ranks_of_each_identity():
    """Shrinking from three nodes to two is allowed while one identity holds ten ranks. With eleven, it is rejected
    with the required and available stream counts.
    """
    checks, elastic = capacity(nodes=3), model(ranks=64, mode=Mode.ELASTIC)
    for rank in range(10):
        claim(checks, elastic, rank, "job")
    checks.check_shrinking(elastic, 3, 2)
    claim(checks, elastic, 10, "job")
    with pytest.raises(Refusal, match=r"11 ranks of job .* 264 push streams .* 257 of --streams-max 384"):
        checks.check_shrinking(elastic, 3, 2)
