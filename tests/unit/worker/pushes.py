"""Builds a shard's push without an engine, and reads its runs as a stream would."""

from paramserver.numerics.codecs import Codec
from paramserver.wire.frames import BlockStatus, PushKind
from paramserver.wire.runs import RUN_BYTES_MAX, Reply
from paramserver.worker.push.arrivals import Arrivals
from paramserver.worker.push.contributions import Contributions
from paramserver.worker.push.control import StepControl
from paramserver.worker.push.shard_push import ShardBlocks, ShardPush


def shard_push(layout, gradient, *, step=0, dense=None, weights=None, control=None, **options):
    """Return the push of `dense`, by default all blocks. `options` are those of `Contributions`."""
    control = control or StepControl(layout)
    contributions = Contributions(layout, step, PushKind.GRADIENT, gradient, control, **options)
    blocks = ShardBlocks(layout, range(layout.blocks) if dense is None else dense)
    return ShardPush(blocks, contributions, Arrivals(layout, weights, Codec.FP32, control.selection))


def runs_of(push, bytes_max=RUN_BYTES_MAX):
    """Return the runs that a new stream sends."""
    runs, cursor = [], 0
    while (found := push.run_from(cursor, bytes_max)) is not None:
        run, _, cursor = found
        runs.append(run)
    return runs


def blocks_of(push):
    return [block for run in runs_of(push) for block in run.blocks]


def acknowledge(push, *blocks):
    for block in blocks:
        push.handle(Reply(block=block, step=push.step, version=push.step + 1, status=BlockStatus.APPLIED))
        assert block not in push.unacknowledged
