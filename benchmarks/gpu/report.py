"""The targets of the GPU benchmark. A figure that was not measured is null, and does not meet its target."""

from __future__ import annotations

from typing import Any

from benchmarks.common.targets import Target

TARGETS = (
    Target("encode_bf16", "encode bf16: share of the device's memory bandwidth", 0.6, 0.8),
    Target("copies_out", "copies to the host: share of the page-locked bandwidth", 0.8, 0.95),
    Target("copies_in", "copies to the device: share of the page-locked bandwidth", 0.8, 0.95),
)
_TIMES = ("_ms", "_per_s", "share_out", "share_in", "share_not_hidden", "share_of_copy")


def blanked(result: Any) -> Any:
    """Return a copy of the result with all times and rates set to None, for runs on the software device."""
    if isinstance(result, dict):
        return {key: None if key.endswith(_TIMES) else blanked(value) for key, value in result.items()}
    return list(map(blanked, result)) if isinstance(result, list) else result


def judged(result: dict[str, Any]) -> list[dict[str, Any]]:
    copies = result.get("copies", {})
    values = {
        "encode_bf16": _encode(result),
        "copies_out": copies.get("share_out"),
        "copies_in": copies.get("share_in"),
    }
    return [target.judged(values[target.name]) for target in TARGETS]


def _encode(result: dict[str, Any]) -> float | None:
    """Return the throughput of bf16 encoding as a share of the device's memory bandwidth.

    The bandwidth is the theoretical peak. If the driver does not report it, the rate of an on-device copy is used.
    """
    codecs = result.get("codecs")
    if codecs is None:
        return None
    (row,) = [row for row in codecs["rows"] if row["kernel"] == "encode_bf16"]
    if row["gb_per_s"] is None:
        return None
    bandwidth = result["device"]["memory_gb_per_s_by_its_clock"] or codecs["copy_within_the_device_gb_per_s"]
    return float(row["gb_per_s"] / bandwidth)
