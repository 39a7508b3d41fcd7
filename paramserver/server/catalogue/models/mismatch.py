"""Builds the error for a request whose spec differs from the spec of the existing model."""

from __future__ import annotations

from dataclasses import fields
from enum import IntEnum

from paramserver.common.errors import Reason, Refusal
from paramserver.common.listing import counted
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.numerics.optimizers.interface import decimal
from paramserver.numerics.tables.spec import TableSpec

_PLAIN_FIELDS = (
    "ranks",
    "mode",
    "min_workers",
    "grace_ms",
    "staleness",
    "reduction",
    "non_finite",
    "log_codec",
)


def mismatch(existing: ModelSpec, asked: ModelSpec) -> Refusal:
    """Return a `Refusal` that lists the differences between the two specs."""
    differences = _differences(_settings(existing), _settings(asked))
    differences += _tables(existing.tables, asked.tables)
    if existing.tensors != asked.tensors:
        pairs = zip(existing.tensors, asked.tensors, strict=False)
        first = next((i for i, (here, there) in enumerate(pairs) if here != there), None)
        if first is None:
            differences.append(("tensors", *_counted(existing.tensors, asked.tensors)))
        else:
            differences.append((f"tensors[{first}]", _tensor(existing.tensors[first]), _tensor(asked.tensors[first])))
    if not differences:
        differences = _differences(*(_stored_form(spec) for spec in (existing, asked)))
    expected = "; ".join(_named(field, here) for field, here, _ in differences)
    received = "; ".join(_named(field, there) for field, _, there in differences)
    return Refusal(
        Reason.SPEC_MISMATCH,
        f"model {existing.name!r} exists with another spec: it has {expected}, but the request has {received}",
        field=differences[0][0] if differences else "spec",
        expected=expected,
        received=received,
        hint="open the model with its original spec, or use another name",
    )


def _settings(spec: ModelSpec) -> dict[str, object]:
    """Return the fields that apply to the entire model, without the values that no script has set."""
    settings: dict[str, object] = {"optimizer": "none" if spec.has_rate_of_table else spec.optimizer}
    settings |= {field: getattr(spec, field) for field in _PLAIN_FIELDS}
    return settings | {"param_groups": spec.param_groups if spec.has_own_groups else ()}


def _stored_form(spec: ModelSpec) -> dict[str, object]:
    """Return the fields that usually follow from the others. They are reported only if nothing else differs."""
    rate = decimal(spec.optimizer.learning_rate)
    return {"block_bytes": spec.block_bytes, "param_groups": len(spec.param_groups), "learning_rate": rate}


def _differences(existing: dict[str, object], asked: dict[str, object]) -> list[tuple[str, str, str]]:
    return [(field, _shown(here), _shown(asked[field])) for field, here in existing.items() if here != asked[field]]


def _named(field: str, value: str) -> str:
    return value if field == "tensors" else f"{field} {value}"  # A number of tensors already has its noun.


def _tables(existing: tuple[TableSpec, ...], asked: tuple[TableSpec, ...]) -> list[tuple[str, str, str]]:
    names = [tuple(repr(one.name) for table in tables for one in table.separate) for tables in (existing, asked)]
    if names[0] != names[1] or len(existing) != len(asked):
        return [("tables", _shown(names[0]), _shown(names[1]))]
    return [
        (f"tables[{old.name!r}].{field.name}", str(here), str(there))
        for old, new in zip(existing, asked, strict=True)
        for field in fields(TableSpec)
        if field.compare and (here := getattr(old, field.name)) != (there := getattr(new, field.name))
    ]


def _shown(value: object) -> str:
    if isinstance(value, tuple):
        return ", ".join(map(str, value)) or "none"
    return value.name if isinstance(value, IntEnum) else str(value)


def _tensor(tensor: TensorSpec) -> str:
    role = " as a buffer" if tensor.buffer else f" in parameter group {tensor.group}" if tensor.group else ""
    tied = f", tied to {', '.join(tensor.aliases)}" if tensor.aliases else ""
    return f"{tensor.name!r} of shape {tensor.shape}{role}{tied}"


def _counted(existing: tuple[TensorSpec, ...], asked: tuple[TensorSpec, ...]) -> tuple[str, str]:
    """Describe two lists of tensors, of which the shorter is a prefix of the longer."""
    most = min(len(existing), len(asked))
    here, there = (
        counted(len(one), "tensor") + (f", with {_tensor(one[most])}" if len(one) > most else "")
        for one in (existing, asked)
    )
    return here, there
