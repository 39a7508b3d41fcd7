"""Recomputes a model's weights from the list of its rounds, without any server (E7 listed-rounds).

The replay uses the same summation and optimizer code as the servers. The same contributions and the same list therefore
give bit-identical weights.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import groupby
from typing import Any, NamedTuple

import numpy as np

from paramserver.common.listing import shortened
from paramserver.errors import InvalidArgument
from paramserver.model.grouped_update import first_scalars, update_block
from paramserver.model.layout import Layout
from paramserver.model.plan import StepPlan
from paramserver.model.round_buffers import SentBuffers, average
from paramserver.model.spec import WEIGHT_MAX, Mode, Reduction
from paramserver.numerics.codecs import Codec, Values
from paramserver.numerics.gradient_codecs import encode, received
from paramserver.numerics.norms import NO_NORM
from paramserver.numerics.optimizers.interface import Update
from paramserver.numerics.sum_tree import TreeSum, weighted
from paramserver.numerics.types import FLOAT, GradientCodec
from paramserver.wire.block_runs import blocks_in
from paramserver.wire.frames import PushKind
from paramserver.worker.cluster.catalogue import Round, RoundMember
from paramserver.worker.device.arrays import on_host
from paramserver.worker.push.contributions import Contributions
from paramserver.worker.push.control import StepControl
from paramserver.worker.push.gradients import GradientPreparer, Norms
from paramserver.worker.push.round_buffers import Buffers, prepare_round
from paramserver.worker.types.spec import Spec, gradient_codec_of
from paramserver.worker.types.tensors import Tensors


def replay(
    spec: Spec,
    initial: Mapping[str, Any],
    rounds: Iterable[Round | Mapping[str, Any]],
    contribution: Callable[[Tensors, int], Mapping[str, Any]],
    *,
    codec: str = "fp32",
) -> Tensors:
    """Recompute the bit-identical weights of a model that was trained in rounds, without servers.

    Every round is replayed with the learning rate of the optimizer in `spec`.

    Args:
        spec: The model's spec, such as `Spec.of(client.describe(name).spec)`.
        initial: The initial weights, by name.
        rounds: All rounds from round 0, from `Client.rounds` or `paramserver model rounds --json`.
        contribution: A function of a round's starting weights and a member's number. The `version` of the weights is
            the round's number. The function returns what that member contributed to that round, together with its
            buffers if the model has any.
        codec: The members' codec: `"fp32"`, `"bf16"` or `"fp16"`. The error feedback of `"int8"` and `"topk"` cannot be
            replayed.

    Returns:
        The weights after the last round.

    Raises:
        InvalidArgument: An argument is invalid, or a round is missing or repeated.
    """
    model = spec.named("replayed")
    if model.mode is not Mode.ROUNDS:
        raise InvalidArgument("cannot replay a model that is trained in steps", "expected mode=paramserver.rounds()")
    sent = gradient_codec_of("codec", codec)
    if isinstance(sent, GradientCodec):
        raise InvalidArgument(f"codec {codec!r}", "expected 'fp32', 'bf16' or 'fp16'")
    layout = Layout(model)
    weights = Tensors(layout, layout.flatten(on_host(initial, "initial")))
    sizes = [layout.block_elements(block) for block in range(layout.blocks)]
    state = [(model.optimizer.first_state(size)[0], first_scalars(layout, block)) for block, size in enumerate(sizes)]
    for expected, (number, group) in enumerate(groupby(_listed(rounds, layout), key=lambda one: one.round)):
        if number != expected:
            raise InvalidArgument(
                f"round {number} in place of round {expected}",
                "replay needs all rounds; servers keep the latest 1000, so save the list regularly in a longer run",
            )
        after = Tensors(layout, weights.flat.copy())
        given: dict[int, _Sent | None] = {}
        left = every = frozenset(range(layout.blocks))
        for one in group:
            had = every if one.blocks is None else blocks_in(one.blocks)
            if not had <= left:
                raise InvalidArgument(f"round {number} is listed twice", "pass each round only once")
            left -= had
            members = [member for member in one.members if member.weight]
            for member in members:
                if member.member not in given:
                    base = Tensors(layout, weights.flat.copy())  # Local steps may change it, as on a worker.
                    base.version = number
                    given[member.member] = _sent(layout, sent, contribution(base, member.member), number)
            parts = [(found, member.weight) for member in members if (found := given[member.member]) is not None]
            if not parts or len(parts) < len(members):
                continue  # Older servers skip the entire round if any member skips it, so do the same here.
            count = sum(member.weight for member in members) if model.reduction is Reduction.MEAN else 1
            for block in sorted(had):
                if layout.holds_buffers(block):
                    _average_buffers(layout, block, parts, after)
                    continue
                # A member that was excluded from the round has the weight 0. It still gets a leaf in the summation
                # tree, because the positions of the leaves determine the order of the additions.
                values = (weighted(found.blocks[block], weight) for found, weight in parts)
                tree = TreeSum(len(one.members))
                for leaf, member in enumerate(one.members):
                    tree.add(leaf, next(values) if member.weight else None)
                total: Values = tree.finish(np.empty(sizes[block], FLOAT))
                if model.log_codec is not Codec.FP32:
                    total = received(model.log_codec, encode(model.log_codec, np.asarray(total)), sizes[block])
                place, (slots, scalars) = layout.block_slice(block), state[block]
                update = Update(
                    weights=weights.flat[place],
                    gradient=total,
                    count=count,
                    slots=slots,
                    scalars=scalars,
                    out=after.flat[place],
                    slots_out=slots,
                )
                state[block] = slots, update_block(layout, block, update, StepPlan(model.groups), 0, NO_NORM)
        weights = after
        weights.version = number + 1
    weights.versions = (weights.version,) * layout.blocks
    return weights


def _listed(rounds: Iterable[Round | Mapping[str, Any]], layout: Layout) -> Iterator[Round]:
    """Validate and yield the rounds, which may be `Round` objects or their JSON form."""
    for one in rounds:
        try:
            found = one if isinstance(one, Round) else _from_json(one)
            sound = bool(found.members) and all(0 <= member.weight <= WEIGHT_MAX for member in found.members)
            ends = [first + count for first, count in found.blocks or () if first >= 0 and count > 0]
        except KeyError, TypeError, ValueError:
            sound = False
        if not sound:
            raise InvalidArgument(
                f"rounds: {shortened(repr(one), 200)}", "expected what `paramserver model rounds --json` prints"
            )
        if max(ends, default=0) > layout.blocks:
            raise InvalidArgument(
                f"round {found.round} of {max(ends)} blocks or more, where the model has {layout.blocks}",
                "expected the list of this model",
            )
        yield found


def _from_json(one: Mapping[str, Any]) -> Round:
    members = tuple(RoundMember(**member) for member in one["members"])
    blocks = None if one["blocks"] is None else tuple((first, count) for first, count in one["blocks"])
    return Round(one["round"], one["view"], members, tuple(one["late"]), blocks)


class _Sent(NamedTuple):
    blocks: list[Values]
    """The trained blocks, as the servers receive them."""
    buffers: Buffers


def _sent(layout: Layout, codec: Codec, contributed: Mapping[str, Any], number: int) -> _Sent | None:
    """Return a contribution as the servers would receive it, or None if the member skipped the round."""
    contributed = on_host(contributed)  # Staging memory for a single use would wait for the whole GPU when it is freed.
    names = {tensor.name for tensor in layout.spec.tensors if tensor.buffer}
    delta = {name: values for name, values in contributed.items() if name not in names} if names else contributed
    buffers = {name: contributed[name] for name in names if name in contributed}
    taken, prepared = prepare_round(GradientPreparer(layout, codec, Norms()), delta, buffers, number)
    if taken.kind is PushKind.SKIP:
        return None
    source, blocks = Contributions(layout, number, taken.kind, taken.gradient, StepControl(layout), codec), []
    for block in range(layout.trained_blocks):
        sent = source.of_block(block, want_weights=False)
        blocks.append(received(sent.codec, sent.payload, layout.block_elements(block)))
    return _Sent(blocks, prepared)


def _average_buffers(layout: Layout, block: int, parts: list[tuple[_Sent, int]], after: Tensors) -> None:
    place, start, sent = layout.block_slice(block), layout.trained_elements, []
    for index, (found, weight) in enumerate(parts):
        if (flat := found.buffers.flat) is not None:
            control = StepControl(layout)
            control.leave_out(found.buffers.absent(layout, first=not index))
            sent.append(SentBuffers(weight, flat[place.start - start : place.stop - start], control.absent_in(block)))
    average(layout, block, sent, after.flat[place])
