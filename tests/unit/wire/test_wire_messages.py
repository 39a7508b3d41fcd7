"""The conversion between dataclasses and protobuf messages by the names of their fields."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated

import pytest

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.messages import ProtoName, build, read


class Stage(IntEnum):
    FIRST = 1


@dataclass
class Pin:
    at: Annotated[int, ProtoName("step")]
    stage: Stage


@dataclass
class Origin:
    rates: tuple[tuple[int, float], ...]


@dataclass
class Record:
    created: frozenset[int]
    pin: Pin | None
    loaded: Origin | None


@dataclass
class Counters:
    counters: Mapping[str, int]


@pytest.mark.parametrize(
    ("record", "message"),
    [
        (Record(frozenset(), None, None), pb.ModelRecord()),
        (Record(frozenset(), None, Origin(())), pb.ModelRecord(loaded={})),
        (
            Record(frozenset({8, 1}), Pin(3, Stage.FIRST), Origin(((4, 0.5),))),
            pb.ModelRecord(
                created=[1, 8], pin={"step": 3, "stage": 1}, loaded={"rates": [{"step": 4, "learning_rate": 0.5}]}
            ),
        ),
    ],
)
def test_record_converts_to_and_from_its_message(record, message):
    assert build(pb.ModelRecord, record).SerializeToString() == message.SerializeToString()
    assert read(Record, message) == record


def test_keyword_arguments_take_precedence():
    assert build(pb.PinRecord, Pin(3, Stage.FIRST), step=4, number=5) == pb.PinRecord(step=4, stage=1, number=5)
    assert read(Pin, pb.PinRecord(step=3), stage=Stage.FIRST) == Pin(3, Stage.FIRST)


def test_missing_field_invalid_enum_and_unsupported_type_raise():
    """In conversions between dataclasses and messages, a missing field raises AttributeError, an unknown enum value
    ValueError, and an unsupported field type TypeError.
    """
    with pytest.raises(AttributeError):
        build(pb.RateFrom, Pin(3, Stage.FIRST))
    with pytest.raises(AttributeError):
        read(Pin, pb.RateFrom())
    with pytest.raises(ValueError, match="2 is not a valid Stage"):
        read(Pin, pb.PinRecord(stage=2))
    with pytest.raises(TypeError, match="'counters'"):
        read(Counters, pb.NodeStatus())
