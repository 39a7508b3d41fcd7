"""Checks the arguments of `connect` and of client and model methods, before anything is sent.

An invalid argument raises InvalidArgument. The message names the argument, the received value and the expected value.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Sized
from typing import Any, Literal, TypeAlias

from paramserver.errors import InvalidArgument
from paramserver.model.spec import Mode, ModelSpec
from paramserver.numerics.optimizers import sgd
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import RANKS_MAX
from paramserver.worker.device.arrays import array_of
from paramserver.worker.push.initial_values import Initial
from paramserver.worker.types.spec import Shapes, Spec, check_mode, check_name, unnamed_arrays

SERVERS_MAX = 1024
VERSION_MAX = 2**62 - 1
ANY_RANK: Literal["any"] = "any"
Rank: TypeAlias = int | Literal["any"]


def parse_servers(servers: str | Sequence[str]) -> tuple[str, ...]:
    """Return the addresses in "host:port,host:port". Raises InvalidArgument for the first invalid address."""
    parts = servers.split(",") if isinstance(servers, str) else list(servers)
    addresses = tuple(dict.fromkeys(part.strip() for part in parts if part.strip()))
    if not 1 <= len(addresses) <= SERVERS_MAX:
        raise InvalidArgument(f"servers: {len(addresses)} addresses", f"expected 1 to {SERVERS_MAX}, as host:port")
    for address in addresses:
        host, _, port = address.rpartition(":")
        bare_v6 = ":" in host and not (host.startswith("[") and host.endswith("]"))
        wrong_port = not (port.isascii() and port.isdigit() and 1 <= int(port) <= 65535)
        if not host or wrong_port or bare_v6 or not address.isprintable() or set(" /=") & set(address):
            raise InvalidArgument(f"server {address!r}", "expected host:port, such as 127.0.0.1:7101")
    return addresses


def given_fields(**fields: Any) -> dict[str, Any]:
    """Return the keyword arguments that are not None."""
    return {field: value for field, value in fields.items() if value is not None}


def check_initial(initial: object) -> None:
    """Raise InvalidArgument if the initial values are neither named arrays nor a function."""
    if initial is not None and not callable(initial) and not isinstance(initial, Mapping):
        raise unnamed_arrays("initial", initial)


def shapes_of(initial: Mapping[str, Any]) -> Shapes:
    return {name: (one if hasattr(one, "shape") else array_of(name, one)).shape for name, one in initial.items()}


def spec_asked_for(
    name: str, tensors: Shapes | Spec | None, given: dict[str, Any], initial: Initial | None
) -> Spec | None:
    """Return the spec that the arguments of `Client.model` describe, or None if they refer to an existing model.

    Raises InvalidArgument. If both the name and the spec are invalid, the message reports both.
    """
    try:
        spec = _spec_of(name, tensors, given, initial)
    except InvalidArgument as error:
        try:
            check_name("name", name)
        except InvalidArgument as misnamed:
            raise InvalidArgument(f"{misnamed.cause}; {error.cause}", error.hint) from None
        raise
    check_name("name", name)
    return spec


def _spec_of(name: str, tensors: Shapes | Spec | None, given: dict[str, Any], initial: Initial | None) -> Spec | None:
    check_mode(given.get("mode"))
    fields = ", ".join(given)
    if isinstance(tensors, Spec):
        if given:
            raise InvalidArgument(f"model {name!r}: {fields} passed together with a Spec", "they are part of the Spec")
        return tensors
    tables = given.get("tables")
    if tables and (tensors is None or (isinstance(tensors, Sized) and not len(tensors))):
        # This model has only tables. It still gets an optimizer of its own, which has no tensors to update but whose
        # rate `set_learning_rate` changes.
        first = next(iter(tables.values())) if isinstance(tables, Mapping) else None
        rate = first.optimizer.learning_rate if isinstance(first, TableSpec) else 0.0
        return Spec({}, **{"optimizer": sgd(rate), **given})
    if tensors is None:
        if given or initial is not None:
            hint = "pass `tensors`, or `initial` as a dictionary of arrays; to open an existing model, omit the others"
            raise InvalidArgument(f"model {name!r}: {fields or 'initial values'} without tensors", hint)
        return None
    if "optimizer" not in given:
        raise InvalidArgument(f"model {name!r}: no optimizer", "pass one, such as paramserver.sgd(0.1)")
    return Spec(tensors, **given)


def check_rank(rank: object, model: ModelSpec | None) -> None:
    """Raise InvalidArgument unless the rank is valid. `model` is None if its spec is not known yet."""
    ranks = RANKS_MAX if model is None else model.ranks
    if model is not None and model.mode is Mode.ROUNDS:
        raise InvalidArgument(
            f"rank {rank} of a model that is trained in rounds", "join() claims a rank, so omit rank="
        )
    if rank == ANY_RANK:
        if model is not None and model.mode in (Mode.FIXED, Mode.SSP):
            raise InvalidArgument(
                f"rank {ANY_RANK!r} of a model with fixed ranks",
                f"expected 0 to {ranks - 1}, or mode=paramserver.bsp(elastic=True) or paramserver.asp()",
            )
    elif isinstance(rank, bool) or not isinstance(rank, int) or not 0 <= rank < ranks:
        more = "" if model is None else f", because the model has ranks={ranks}"
        raise InvalidArgument(f"rank {rank!r}", f"expected 0 to {ranks - 1}{more}")


def check_version(field: str, value: object) -> None:
    """Raise InvalidArgument unless `value` is a valid version or step number."""
    if isinstance(value, bool) or not isinstance(value, int):
        raise InvalidArgument(f"{field} {value!r}", f"expected a whole number from 0 to {VERSION_MAX}, as a Python int")
    if not 0 <= value <= VERSION_MAX:
        raise InvalidArgument(f"{field} {value}", "expected 0 to 2^62 - 1")
