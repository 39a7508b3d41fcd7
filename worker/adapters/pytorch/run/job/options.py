"""Checks the arguments of a run, and separates its options from the objects that it stores."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from paramserver.common import rehearsal
from paramserver.errors import InvalidArgument
from paramserver.model.versions import SEPARATOR
from paramserver.worker.publish.runs.storage import SERVERS, normalized
from paramserver.worker.transport.retry import DefaultLimit
from paramserver.worker.types.spec import check_name

KEEP_MAX = 1000
TIMEOUT_S: float = DefaultLimit(600.0)


@dataclass(frozen=True, slots=True)
class Options:
    storage: str | None = None
    keep: int | None = None
    start_from: str | Path | None = None
    """A saved file or directory, or `RUN` or `RUN@VERSION`."""
    without: tuple[str, ...] = ()


def check_arguments(name: str, every: int | None, timeout: float) -> None:
    check_name("name", name)
    if SEPARATOR in name:
        raise InvalidArgument(f"name {name!r} contains {SEPARATOR!r}", "choose a name without it")
    if every is not None and (type(every) is not int or every < 1):
        raise InvalidArgument(f"every={every!r}", "expected a positive number of steps, or None")
    if not isinstance(timeout, int | float) or not 0 < timeout < math.inf:
        raise InvalidArgument(f"timeout={timeout!r}", "expected a positive number of seconds")


def separate(objects: Mapping[str, Any], **given: Any) -> tuple[Options, dict[str, Any]]:
    """Return the options, and all objects to store. Raises InvalidArgument.

    A script may use the name of an option for one of its objects, such as `storage=rollouts`. The type decides.
    """
    text = str | os.PathLike
    lists = list | set if isinstance(given["start_from"], text) else tuple
    kinds: dict[str, Any] = {"storage": text, "keep": int | float, "start_from": text, "without": str | tuple | lists}
    found = {key: one for key, one in given.items() if isinstance(one, kinds[key]) and not hasattr(one, "state_dict")}
    storage, keep, source, without = map(found.get, kinds)
    if keep is not None and (type(keep) is not int or not 1 <= keep <= KEEP_MAX):
        raise InvalidArgument(f"keep={keep!r}", f"expected a number of versions from 1 to {KEEP_MAX}")
    if without and source is None:
        raise InvalidArgument("without= applies only to the version that a run starts from", "also pass start_from=")
    if storage not in (None, SERVERS):  # A rehearsal must leave nothing in the script's own storage.
        storage = None if rehearsal.current() else normalized(found["storage"])
    if source is not None and (
        not isinstance(source, str) or "/" in source or source.endswith((".pt", ".pth", ".dcp"))
    ):
        source = Path(source).expanduser()
    options = Options(storage, keep, source, (without,) if isinstance(without, str) else tuple(without or ()))
    return options, {**objects, **{key: one for key, one in given.items() if key not in found and one is not None}}
