"""Receives the weights after each step, and chooses which blocks the next step transfers and in which precision.

A block is a fixed-size slice of the model's parameters. Two optimizations reduce the traffic, and both give
bit-identical results:

- A block that holds only frozen parameters is not downloaded. The servers send its checksum instead. The block is
  pulled only if the checksum shows a change, for example because another rank pushed a gradient for it.
- A block that holds only bfloat16 or only float16 parameters is sent and received in that type. Its gradients already
  have that type, and its weights would be rounded to that type anyway.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

import torch

from paramserver.common.checksum import crc32c
from paramserver.model.layout import Layout
from paramserver.numerics.codecs import Codec
from paramserver.worker.adapters.pytorch.optimizer.weights.module_weights import ModuleWeights
from paramserver.worker.api.model.model import Model, steps_of
from paramserver.worker.api.model.steps import SelectedWeights
from paramserver.worker.push.control import NO_CHECKSUM, Selection

CODECS = {torch.bfloat16: Codec.BF16, torch.float16: Codec.FP16}
MIXED_BYTES_MIN = 8 << 20
"""The minimum saving, in bytes, at which a model with mixed dtypes receives its weights in half precision.

A step receives its weights in a single codec. If that codec is a half-precision type, blocks with other dtypes must be
pulled separately. The saving has to outweigh that extra round trip.
"""


def narrows(options: Mapping[str, Any]) -> bool:
    """Return whether half-precision gradients are sent in their own type. Clipping would produce float32 values."""
    return "codec" not in options and options.get("clip_norm") is None


def codec_of(tensors: Iterable[torch.Tensor | None]) -> Codec | None:
    """Return the half-precision codec that matches all of these tensors, or None."""
    types = {one.dtype for one in tensors if one is not None}
    return CODECS.get(types.pop()) if len(types) == 1 else None


def step_codec(
    layout: Layout, codecs: Mapping[int, Codec | None], frozen: Iterable[str], options: Mapping[str, Any]
) -> Codec | None:
    """Return the half-precision codec in which a step receives its weights, or None. `codecs` has each block's."""
    sizes, resting = Counter[Codec | None](), set(frozen)
    for block in () if "weights_codec" in options else range(layout.trained_blocks):
        if any(layout.spec.tensors[at].name not in resting for at in layout.tensors_in(block)):
            sizes[codecs.get(block)] += layout.block_bytes(block)
    codec = max(sizes, key=sizes.__getitem__, default=None)
    return codec if len(sizes) == 1 or sizes[codec] // 2 >= MIXED_BYTES_MIN else None


class WeightTransfer:
    """Copies received weights into the module, and chooses the transfer of the next step."""

    def __init__(self, model: Model, weights: ModuleWeights, options: Mapping[str, Any], timeout: float | None) -> None:
        """Pull the weights and copy them into the module. `options` are the options that opened the model."""
        self._steps = steps = steps_of(model)
        self._weights = weights
        self._layout = layout = steps.layout
        self._narrows = narrows(options)
        tensors = layout.spec.tensors
        self._names = [[tensors[at].name for at in layout.tensors_in(block)] for block in range(layout.blocks)]
        """The names of the tensors in each block."""
        self._blocks = {one.name: layout.blocks_of(layout.tensor_slice(at)) for at, one in enumerate(tensors)}
        self._types: list[torch.dtype] = []
        self._codecs: dict[int, Codec] = {}
        """The codec of each block whose parameters all have the same half-precision type."""
        self._update_codecs()
        self._step_codec = step_codec(layout, self._codecs, weights.frozen(), options)
        self._checksums: dict[int, int] = {}
        """The checksum that the servers reported for each block of `out`."""
        self._resting: set[str] = set()
        self.untouched: set[str] = set()
        """The tensors that the last copy into the module skipped."""
        steps.select(self._step_codec)
        self.out = SelectedWeights(layout, model.pull(timeout=timeout).flat)
        """The buffer into which steps and pulls write the weights. It is never read before the step or pull has
        finished.
        """
        self._views = {name: torch.from_numpy(array) for name, array in self.out.items()}
        self.copy_all()

    def copy_all(self) -> None:
        """Set the module to the weights that a pull has put into `out`."""
        self._checksums = {}
        self._copy(set())

    def copy_step(self) -> None:
        """Set the module to the weights that the finished step produced. This can be retried after an error."""
        kept, changes = self.out.selection.kept, self._weights.changes
        # In elastic training, a rank that fell behind has pulled a later version of all blocks. The checksums from the
        # step are then out of date.
        reported = self.out.selection.reported if self._steps.step == self._step + 1 else {}
        touched = set(changes.found)
        for block, checksum in kept.items():
            now = reported.get(block)
            if not now or now != checksum:
                touched.update(self._names[block])
                if now == 0 or (now is not None and block in self._checksums):
                    # This block was expected to stay frozen, but it is changing on the servers. Download it as part of
                    # the next steps, so that it does not need a separate pull each time.
                    changes.unsettle(self._names[block])
        self._checksums = {block: checksum for block, checksum in reported.items() if checksum}
        self._copy(self._resting - touched)

    def _copy(self, untouched: set[str]) -> None:
        self._weights.copy_in(self._views, untouched)
        self.untouched = untouched | self._weights.local.keys()
        self.choose_next()

    def choose_next(self) -> None:
        """Choose what the next step transfers."""
        self._update_codecs()
        frozen = set(filter(self._weights.changes.is_settled, self._weights.frozen()))
        blocks = [block for block, names in enumerate(self._names) if frozen.issuperset(names)] if frozen else []
        kept = {block: self._checksum(block) for block in blocks}
        self._resting = {name for name in frozen if all(block in kept for block in self._blocks[name])}
        self._weights.changes.begin_step([*self._resting, *self._weights.local])
        if self._step_codec is not None:
            others = (
                one for one in range(self._layout.trained_blocks) if self._codecs.get(one) is not self._step_codec
            )
            kept = dict.fromkeys(others, NO_CHECKSUM) | kept
        self._step = self._steps.step
        self.out.selection = Selection(dict(self._codecs) if self._narrows else {}, kept)

    def _checksum(self, block: int) -> int:
        known = self._checksums.get(block)
        return crc32c(self.out.flat[self._layout.block_slice(block)].data.cast("B")) if known is None else known

    def _update_codecs(self) -> None:
        parameters = self._weights.parameters
        types = [parameter.dtype for parameter in parameters.values()]
        if types != self._types:
            self._types, self._codecs = types, {}
            for block in range(self._layout.trained_blocks):
                if (codec := codec_of(parameters[name] for name in self._names[block])) is not None:
                    self._codecs[block] = codec
