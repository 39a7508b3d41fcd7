"""Runs `paramserver server` with faulty memory: one bit of block 0 flips just before step `STEP` is applied."""

import runpy
import sys

import numpy as np

from paramserver.server.shard.machine.state import Shard

STEP = 3
MANTISSA_BIT = 1 << 22


def install(part):
    """`part` is "weights", or "slots" for the optimizer's state."""
    apply_pushes, pending = Shard.apply_pushes, {(0, STEP)}

    def flip_and_apply(shard, index, pushes):
        if any((command.block, command.step) in pending for command, _ in pushes):
            pending.clear()
            values = shard.block_versions[index].weights if part == "weights" else shard.private[index].slots[0]
            values.flags.writeable = True
            values.view(np.uint32)[0] ^= MANTISSA_BIT
        return apply_pushes(shard, index, pushes)

    Shard.apply_pushes = flip_and_apply


if __name__ == "__main__":
    install(sys.argv.pop(1))
    runpy.run_module("paramserver", run_name="__main__")
