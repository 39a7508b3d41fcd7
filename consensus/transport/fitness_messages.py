"""Encode and decode a `FitnessReport`."""

from __future__ import annotations

import math
from dataclasses import fields
from typing import Any

from google.protobuf.message import Message

from paramserver.consensus.transport.errors import BadFrame
from paramserver.consensus.transport.fitness import Cause, FitnessReport, Observation, Performance, State, Verdict
from paramserver.consensus.v1 import consensus_pb2 as pb


def encode(report: FitnessReport) -> pb.FitnessReport:
    return pb.FitnessReport(
        state=report.verdict.state,
        cause=report.verdict.cause,
        slowdown=report.verdict.slowdown,
        performance=pb.Performance(**_values(Performance, report.performance)),
        observation=pb.Observation(**_values(Observation, report.observation)),
    )


def decode(report: pb.FitnessReport, incarnation: int) -> FitnessReport:
    """Decode a report. A state or cause that a later release has added becomes `UNKNOWN`. Raises `BadFrame`."""
    state = State(report.state) if report.state <= max(State) else State.UNKNOWN
    cause = Cause(report.cause) if report.cause <= max(Cause) else Cause.UNKNOWN
    return FitnessReport(
        incarnation=incarnation,
        verdict=Verdict(state, cause, _checked("slowdown", report.slowdown)),
        performance=Performance(**_checked_values(Performance, report.performance)),
        observation=Observation(**_checked_values(Observation, report.observation)),
    )


def _values(kind: type[Performance | Observation], source: object) -> dict[str, Any]:
    """Return the fields of `kind` from a dataclass or a protobuf message, which use the same names."""
    return {field.name: getattr(source, field.name) for field in fields(kind)}


def _checked_values(kind: type[Performance | Observation], message: Message) -> dict[str, Any]:
    return {name: _checked(name, value) for name, value in _values(kind, message).items()}


def _checked(name: str, value: float) -> float:
    if not 0 <= value < math.inf:
        raise BadFrame(f"{name}: {value}, expected a finite number of at least 0")
    return value
