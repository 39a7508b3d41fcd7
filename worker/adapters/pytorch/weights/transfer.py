"""Receives the weights after each step, and chooses what the next step transfers. No choice changes a bit.

A block that holds only frozen parameters is not requested. Its acknowledgement carries a checksum instead, and the
block is pulled if that shows a change, such as a gradient from another rank. A block that holds only bfloat16 or only
float16 parameters is sent and received in that type: its gradients have that type already, and its weights are rounded
to it in any case.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

import torch

from paramserver.common.checksum import crc32c
from paramserver.numerics.codecs import Codec
from paramserver.worker.adapters.pytorch.weights.module_weights import ModuleWeights
from paramserver.worker.api.model import Model, steps_of
from paramserver.worker.api.model_steps import SelectedWeights
from paramserver.worker.push.control import NO_CHECKSUM, Selection

CODECS = {torch.bfloat16: Codec.BF16, torch.float16: Codec.FP16}
MIXED_BYTES_MIN = 8 << 20
"""A step receives its weights in one codec, and pulls the blocks of other types afterwards. Half precision must save
this many bytes to be worth that round trip."""


class WeightTransfer:
    def __init__(self, model: Model, weights: ModuleWeights, options: Mapping[str, Any], timeout: float | None) -> None:
        """Pull the weights and copy them into the module. `options`: those that the model was opened with."""
        self._steps = steps = steps_of(model)
        self._weights = weights
        self._layout = layout = steps.layout
        self._narrows = "codec" not in options and options.get("clip_norm") is None  # clipping scales in float32
        tensors = layout.spec.tensors
        self._names = [[tensors[at].name for at in layout.tensors_in(block)] for block in range(layout.blocks)]
        """By block: the tensors in it."""
        self._blocks = {one.name: layout.blocks_of(layout.tensor_slice(at)) for at, one in enumerate(tensors)}
        self._types: list[torch.dtype] = []
        self._codecs: dict[int, Codec] = {}
        """The blocks that have one half-precision type."""
        self._update_codecs()
        self._step_codec = None if "weights_codec" in options else self._choose_step_codec()
        self._checksums: dict[int, int] = {}
        """By block: what the servers reported for the values in `out`."""
        self._resting: set[str] = set()
        self.untouched: set[str] = set()
        """The tensors that the last copy has left alone."""
        steps.select(self._step_codec)
        self.out = SelectedWeights(layout, model.pull(timeout=timeout).flat)
        """Steps and pulls write directly into this. It is read only when it is complete."""
        self._views = {name: torch.from_numpy(array) for name, array in self.out.items()}
        self.copy_all()

    def copy_all(self) -> None:
        """Set the module to the weights that a pull has put into `out`."""
        self._checksums = {}
        self._copy(set())

    def copy_step(self) -> None:
        """Set the module to the weights after the step that is done. It may be repeated after an error."""
        kept, changes = self.out.selection.kept, self._weights.changes
        # In elastic training, a rank that was left behind has pulled a later version of all blocks.
        reported = self.out.selection.reported if self._steps.step == self._step + 1 else {}
        touched = set(changes.found)
        for block, checksum in kept.items():
            now = reported.get(block)
            if not now or now != checksum:
                touched.update(self._names[block])
                if now == 0 or (now is not None and block in self._checksums):
                    changes.unsettle(self._names[block])  # requesting the block saves a round trip
        self._checksums = {block: checksum for block, checksum in reported.items() if checksum}
        self._copy(self._resting - touched)

    def _copy(self, untouched: set[str]) -> None:
        self._weights.copy_in(self._views, untouched)
        self.untouched = untouched | self._weights.local.keys()
        self.plan()

    def plan(self) -> None:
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
                first, *others = {parameters[name].dtype for name in self._names[block]}
                if first in CODECS and not others:
                    self._codecs[block] = CODECS[first]

    def _choose_step_codec(self) -> Codec | None:
        frozen = set(self._weights.frozen())
        sizes: Counter[Codec | None] = Counter()
        for block in range(self._layout.trained_blocks):
            if not frozen.issuperset(self._names[block]):
                sizes[self._codecs.get(block)] += self._layout.block_bytes(block)
        codec = max(sizes, key=sizes.__getitem__, default=None)
        return codec if len(sizes) == 1 or sizes[codec] // 2 >= MIXED_BYTES_MIN else None
