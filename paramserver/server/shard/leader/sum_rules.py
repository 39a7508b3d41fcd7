"""Derives what all sums of a step have in common from the shard's metadata and the step's plan, and checks runs."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.interface import NodeId
from paramserver.model.gradient_limits import dense_limit, row_limit
from paramserver.model.plan import decode_plan
from paramserver.model.spec import BLOCK_TENSORS_MAX, NonFinite
from paramserver.numerics.gradient_codecs import check_size
from paramserver.numerics.types import FLOAT, Codec
from paramserver.server.features import ALL_PLANS, OMITTED, require
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.server.shard.machine.tables.shard import buckets_of
from paramserver.wire.frames import PAYLOAD_BYTES_MAX, PushKind
from paramserver.wire.runs import RUN_BYTES_MAX, Contribution, Run

_STEP_KINDS = (PushKind.GRADIENT, PushKind.SKIP, PushKind.EMPTY)


class SumRules:
    """The rules for one view and one plan. They never change, so any thread may read them.

    The constructor raises `Refusal` if the plan is invalid.
    """

    def __init__(self, info: ShardInfo, plan: bytes) -> None:
        spec = info.create.spec
        decoded = decode_plan(plan, spec)
        max_grad_norm = decoded.max_grad_norm
        self.info = info
        self.plan = plan
        self.logs_plan = decoded.changes_update
        """Whether the update of a dense block has the plan. With parameter groups, it always does."""
        self.clips = max_grad_norm is not None
        self.is_asynchronous = spec.mode.asynchronous
        self.leaves = {} if self.is_asynchronous else {rank: leaf for leaf, rank in enumerate(info.members)}
        """Each rank's leaf in the sum tree. Leaves are numbered without gaps. For example, ranks 0, 2 and 5 get leaves
        0, 1 and 2, so their sum is bit-identical to the sum in a model with three ranks. An asynchronous push is a sum
        with one contributor, whose leaf is 0.
        """
        self.ranks = 1 if self.is_asynchronous else len(info.members)
        """The number of contributions to each sum."""
        self.must_be_finite = spec.non_finite is not NonFinite.ALLOW
        self.dense_limit = dense_limit(spec, max_grad_norm) if info.create.blocks else math.inf
        self.row_limits = [row_limit(spec, table, max_grad_norm) for table in spec.tables]
        self.buckets = buckets_of(info) if info.create.parts else ()

    def contributors(self, rank: int) -> int:
        """Return the bit mask of all contributors to a sum to which `rank` contributes."""
        return 1 << rank if self.is_asynchronous else self.info.contributors

    def check(self, run: Run, lacking: Callable[[str], Sequence[NodeId]]) -> range:
        """Return the indexes of the run's blocks in the shard. Raise `Refusal` unless the run is well-formed."""
        info, first = self.info, self.info.index_of(run.block)
        if first is None:
            raise info.not_here("block", run.block)
        indexes = range(first, first + len(run.blocks))
        if indexes.stop > info.size:
            raise invalid("further", f"at most {info.size - first} blocks from block {run.block}", len(indexes))
        if self.logs_plan and not info.create.spec.param_groups and not info.create.has_plans:
            require(ALL_PLANS, lacking, "a push of this model with hyperparameters or clipping")
        if run.more and (first < info.create.blocks or run.blocks[0].kind is not PushKind.GRADIENT):
            raise invalid("more", "a block in one frame", "a frame that is continued")
        if FLOAT.itemsize * (info.starts[indexes.stop] - info.starts[first]) > RUN_BYTES_MAX:
            raise invalid("further", f"a run of at most {RUN_BYTES_MAX} bytes", "more", reason=Reason.TOO_LARGE)
        for index, block in zip(indexes, run.blocks, strict=True):
            if block.kind not in _STEP_KINDS and (block.kind is not PushKind.RELEASE or len(indexes) > 1):
                raise invalid("kind", "GRADIENT, SKIP_STEP or EMPTY", block.kind.name)
            if block.absent:
                self._check_absent(info.block_at(index), block, lacking)
            self._check_payload(index, block)
        return indexes

    def _check_payload(self, index: int, block: Contribution) -> None:
        if block.kind is not PushKind.GRADIENT:
            if len(block.payload):
                raise invalid("payload", f"none with {block.kind.name}", f"{len(block.payload)} bytes")
        elif index < self.info.create.blocks:
            check_size(block.codec, len(block.payload), self.info.elements[index])
        elif block.codec is not Codec.FP32:
            raise invalid("codec", "FP32 for the rows of tables", block.codec.name)

    def _check_absent(self, number: int, block: Contribution, lacking: Callable[[str], Sequence[NodeId]]) -> None:
        """Raise `Refusal` unless all replicas can omit these tensors from the block."""
        spec, tensors = self.info.create.spec, len(self.info.layout.tensors_in(number))
        if block.absent >> tensors:
            raise invalid("absent", "one bit per tensor of the block", f"{block.absent.bit_length()} bits")
        if spec.param_groups:
            return
        require(OMITTED, lacking, "a push that omits a tensor")
        if tensors > BLOCK_TENSORS_MAX and spec.optimizer.scalars:
            raise Refusal(
                Reason.INVALID,
                f"a push cannot omit a tensor of block {number}: the block has {tensors} tensors, and the servers "
                f"count the updates of at most {BLOCK_TENSORS_MAX} per block",
                field="absent",
                hint="create the model with a smaller block_bytes, or push every tensor",
            )


def window_bytes(info: ShardInfo) -> list[int]:
    """Return the memory that one contribution to each block reserves in the node's `SumWindow`.

    Sums are float32, whatever codec a contribution uses. The amount for rows is fixed, although they vary in size. The
    stream enforces their size limit.
    """
    return [FLOAT.itemsize * elements or PAYLOAD_BYTES_MAX for elements in info.elements]
