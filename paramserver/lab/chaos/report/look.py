"""Chooses the label and the colour of a fault's outcome, which the report's tables and charts share."""

from __future__ import annotations

from paramserver.lab.chaos.result import FaultResult

FINE, INVALID = "fine", "invalid"
COLOURS = {FINE: "#4c78a8", INVALID: "#e0a500", "failed": "#b3261e"}


def outcome(fault: FaultResult) -> str:
    """Return the checks that the fault failed, or otherwise "fine" or "invalid"."""
    wrong = (
        (fault.hang, "hang"),
        (fault.lost, "updates lost"),
        (fault.duplicated, "updates applied twice"),
        (fault.stale_reads, "stale reads"),
        (fault.went_back, "reads went back"),
        (fault.bit_identical is False, "weights differ"),
    )
    found = ", ".join(said for was, said in wrong if was)
    return found or (FINE if fault.valid else INVALID)


def colour_of(fault: FaultResult) -> str:
    return COLOURS.get(outcome(fault), COLOURS["failed"])
