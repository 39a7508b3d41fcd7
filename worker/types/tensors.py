"""Defines the results of pulls and pushes.

`Tensors` holds weights or gradients as named arrays. The arrays are views of one flat buffer, so the client can send
and receive them without another copy.

`Tensors` overrides no method of `dict`. Instead, each call checks that the entries are still the original views, and
otherwise treats the argument as any other mapping. Copying into the buffer on assignment would lose an entry when a
script swaps two.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter, eq, is_
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.common.checksum import digest
from paramserver.model.layout import Layout
from paramserver.numerics.codecs import Encoded, Values, floats
from paramserver.numerics.types import FLOAT, Flat
from paramserver.worker.device.caller import on_host_if_cupy

Array = npt.NDArray[np.float32]
NO_VERSION = -1
"""Marks values that mix two versions because a copy failed partway."""
_SHAPE, _DTYPE = attrgetter("shape"), attrgetter("dtype")


class Tensors(dict[str, Array]):
    """A dictionary of float32 arrays by tensor name, in the model's order. The arrays are views of one flat buffer.

    You can change it like any dictionary. After you replace an entry, the client copies the arrays that the dictionary
    shows, and ignores the flat buffer.
    """

    __slots__ = ("_origin", "age_ms", "clocks", "confirmed", "flat", "version", "versions", "whole")

    def __init__(self, layout: Layout, flat: Flat | None = None, names: Sequence[str] | None = None) -> None:
        self.flat: Flat = np.empty(layout.elements, FLOAT) if flat is None else flat
        """The flat buffer, which has the size of the complete model. Only the requested tensors are filled."""
        views = layout.unflatten(self.flat)
        super().__init__(views if names is None else {name: views[name] for name in names})
        self._origin = layout.spec.tensors, views
        self.whole = names is None
        """Whether all tensors of the model are present."""
        self.version = 0
        """The number of updates that all blocks have had. It is -1 if copying the values failed partway."""
        self.versions: tuple[int, ...] = ()
        """The version of each requested block. They can differ after a pull with `min_version` or `consistency`."""
        self.clocks: tuple[int, ...] = ()
        """In asynchronous training, one number per rank: how many of the rank's steps every requested block contains.
        """
        self.age_ms = 0
        """After a pull with `consistency`, an upper limit in milliseconds on how stale the blocks were when read.

        It is also set, and never 0, if `confirmed` is False.
        """
        self.confirmed = True
        """False if the weights may be old, because no replica could confirm them. See `ALLOW_STALE`."""

    def digest(self) -> str:
        """Return the hexadecimal xxh3-128 hash of the values, to check that weights are bit-identical."""
        arrays = (on_host_if_cupy(one, f"tensor {name!r}") for name, one in self.items())
        return digest([np.ravel(array).view(np.uint8).data for array in arrays]).hex()

    def __getstate__(self) -> Any:
        """Omit the views, because the arrays of a copy need not share its flat buffer."""
        return None, {name: getattr(self, name) for name in Tensors.__slots__[1:] if hasattr(self, name)}


def shows_flat(tensors: Tensors, layout: Layout, names: Sequence[str] | None = None) -> bool:
    """Return whether `tensors` consists of exactly the views of its flat buffer that `layout` has for `names`."""
    specs, views = getattr(tensors, "_origin", None) or (None, dict[str, Array]())
    wanted: Collection[str] = views if names is None else names
    return (
        specs == layout.spec.tensors
        and len(tensors) == len(wanted)
        and all(map(is_, map(tensors.get, wanted), map(views.get, wanted), strict=False))
        and all(map(eq, map(_SHAPE, views.values()), map(_SHAPE, layout.spec.tensors), strict=False))
        and set(map(_DTYPE, views.values())) <= {FLOAT}
    )


def received_as(out: Tensors, weights: Tensors) -> Tensors:
    """Give `out`, whose arrays were filled one by one, the attributes of `weights`. Return `out`."""
    for name in Tensors.__slots__:
        setattr(out, name, getattr(weights, name))
    return out


class StagedWeights(Tensors):
    """Weights in host memory that are decoded elsewhere, such as on a GPU.

    If `flat` holds encoded values, the dictionary contains no arrays.
    """

    __slots__ = ()

    def __init__(self, layout: Layout, values: Values) -> None:
        if isinstance(values, Encoded):
            super().__init__(layout, np.empty(layout.elements, FLOAT), names=())
            self.flat = values  # type: ignore[assignment]
            self.whole = True
        else:
            super().__init__(layout, values)

    def digest(self) -> str:
        return digest([floats(self.flat).data.cast("B")]).hex()


@dataclass(frozen=True, slots=True)
class Contributed:
    """The result of `Model.contribute`.

    Attributes:
        weights: The weights to continue from.
        round: The round of these weights, which is the next one to contribute to.
        counted: Whether the contribution is part of its round's mean. A late contribution changes nothing.
        members: The weight of each member whose contribution counted.
        excluded: Whether this member was excluded from the round, because its contribution was not finite.
    """

    weights: Tensors
    round: int
    counted: bool
    members: Mapping[int, int]
    excluded: bool = False


@dataclass(frozen=True, slots=True)
class Pushed:
    """The result of `Model.push`.

    Attributes:
        step: The step that was pushed.
        version: The version that every block has reached, at least `step + 1`.
        duplicates: The number of blocks that had already been applied, for example before this rank restarted.
        duplicate: Whether all blocks had already been applied, so that the push changed nothing.
    """

    step: int
    version: int
    duplicates: int
    duplicate: bool
