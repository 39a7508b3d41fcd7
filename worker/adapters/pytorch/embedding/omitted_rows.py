"""Makes a save fail if it would omit the rows of a table, which are stored on the servers.

Frameworks call `state_dict()` for many purposes, so that call cannot raise. The state dict instead holds an empty
tensor in place of the rows, which raises when a script or a library reads its memory, pickles it or copies it.
"""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Iterator
from typing import Any, NoReturn

import torch

from paramserver.errors import FailedPrecondition

accepted = contextvars.ContextVar("accepted", default=False)
"""Whether the caller is inside `without_rows`."""


def incomplete(what: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"{what} would lack the rows of its embedding tables, which are on the servers",
        "call optimizer.model.save(path), or save paramserver.torch.to_plain(module), which has the rows; to omit the "
        "rows on purpose, call state_dict() or copy the module inside `with paramserver.torch.without_rows():`",
    )


@contextlib.contextmanager
def without_rows() -> Iterator[None]:
    """Allow saving or copying a module without the rows of its embedding tables. Raises nothing.

    Inside the `with` block, `state_dict()` returns only the dense weights. `copy.deepcopy` and `torch.save` give a
    module that is not connected to any table, which you can pass to `attach_tables`.
    """
    token = accepted.set(True)
    try:
        yield
    finally:
        accepted.reset(token)


class OmittedRows(torch.Tensor):
    """Takes the place of a table's rows in a state dict. Operations such as `cpu()` and `clone()` keep this class."""

    def _reject(self, *_: Any, **__: Any) -> NoReturn:
        raise incomplete("a saved or copied state_dict")

    # Pickle and `copy` use the first two. safetensors, NumPy and publishers use the others.
    __reduce_ex__ = __deepcopy__ = data_ptr = numpy = tolist = __array__ = __dlpack__ = _reject  # type: ignore[assignment, unused-ignore]
