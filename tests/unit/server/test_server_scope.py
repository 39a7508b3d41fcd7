"""A token for a name covers the models that belong to that name, and no others (M6 recorded-owners)."""

import asyncio
from dataclasses import replace

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.model.ownership import is_established
from paramserver.model.spec import Mode, ModelSpec, TensorSpec
from paramserver.numerics.optimizers import Replace, sgd
from paramserver.server.rpc.unrecorded_owners import UnrecordedOwners
from paramserver.server.security.tokens import covers
from paramserver.wire.protos import spec_from_proto, spec_to_proto

ROUNDS, PUBLISHED = {"mode": Mode.ROUNDS}, {"mode": Mode.PUBLISHED}


def spec(name, tensor="w", **fields):
    return replace(ModelSpec(name, (TensorSpec(tensor, (1,)),), sgd(1.0), 1), **fields)


def is_covered(model, *others):
    stored = {one.name: one for one in (model, *others)}
    return covers("run1", model.name, spec_from_proto(spec_to_proto(model)), lambda one: is_established(one, stored))


@pytest.mark.parametrize(
    ("model", "covered"),
    [
        (spec("run1"), True),
        (spec("run1.12", **ROUNDS, internal=True), True),
        (spec("run1.buffers", internal=True), True),
        (spec("run1.lightning", "unused"), True),
        (spec("run1.epochs", "unused"), True),
        (spec("run1.means-3", optimizer=Replace()), True),
        (spec("run1.state-3-0-64", optimizer=Replace()), True),
        (spec("run1@7-delta", **PUBLISHED), True),
        (spec("run1@part3", **PUBLISHED), True),
        (spec("run1@part3@7+", **PUBLISHED), True),
        (spec("run1.1", **ROUNDS, internal=False), False),
        (spec("run1.buffers", internal=False), False),
        (spec("run1.lightning"), False),
        (spec("run1.epochs"), False),
        (spec("run1.means-3"), False),
        (spec("run1@7"), False),
        (spec("run1@lab"), False),
        (spec("run1@lab", **PUBLISHED), False),
        (spec("run10"), False),
        (spec("run10.0", **ROUNDS, internal=True), False),
        (spec("run1.final", internal=True), False),
        (spec("run1.01", **ROUNDS, internal=True), False),
        (spec("run1.1", internal=True), False),
        (spec("run1.1", **PUBLISHED), False),
        (spec("run1.1@7", **PUBLISHED), False),
        (spec("run1.1.0", **ROUNDS, internal=True), False),
        (spec("run1.1.buffers", internal=True), False),
        (spec("run1@other@7", **PUBLISHED), False),
    ],
    ids=lambda value: getattr(value, "name", None),
)
def test_token_covers_only_its_model_and_derived_internal_models(model, covered):
    assert is_covered(model) is covered


def test_a_token_may_look_for_the_models_that_its_name_could_own():
    found = [name for name in ("run1.0", "run1@part0", "run1.final", "run2.0") if covers("run1", name, None, bool)]
    assert found == ["run1.0", "run1@part0"]


def test_a_model_without_a_record_is_covered_only_if_other_models_establish_its_owner():
    first, second = spec("run1.0", "a", **ROUNDS), spec("run1.1", "b", **ROUNDS)
    assert is_covered(first, second)
    assert is_covered(second, first)
    assert not is_covered(first)
    assert not is_covered(second)
    assert not is_covered(second, spec("run1.0", "b", **ROUNDS)), "two runs of one network"
    assert not is_covered(second, first, spec("run1")), "a run with fragments has no model of its own name"
    assert not is_covered(second, replace(first, internal=False))
    assert is_covered(spec("run1.buffers"), spec("run1"))
    assert not is_covered(spec("run1.buffers"))
    assert not is_covered(spec("run1.buffers", optimizer=sgd(0.1)), spec("run1"))


def test_a_node_looks_up_an_unrecorded_owner_and_keeps_only_a_positive_result():
    first, second = spec("run1.0", "a", **ROUNDS), spec("run1.1", "b", **ROUNDS)
    stored, asked = {first.name: first}, []

    async def find(name):
        asked.append(name)
        if len(asked) == 1:
            raise Refusal(Reason.UNCONFIRMED, "no majority")
        return stored.get(name)

    async def established(owners):
        while True:
            try:
                return owners.established(1, first)
            except Refusal:
                await asyncio.sleep(0)

    async def check():
        owners = UnrecordedOwners(find, lambda: True)
        assert not await established(owners)
        stored[second.name] = second
        assert await established(owners)
        asked.clear()
        assert owners.established(1, first)
        assert not asked

    asyncio.run(check())
