"""The binary encoding of configurations: valid ones round-trip, and invalid ones are rejected (bad input row 17)."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.consensus.core.configuration import (
    MEMBERS_MAX,
    decode_configuration,
    encode_configuration,
    members_of,
    next_replica_of,
    node_of,
    problem_of,
)
from paramserver.consensus.core.interface import Configuration, Home
from tests.unit.seeded import SEEDED

FULL = Configuration(
    (1, 65536, 3),
    learners=(65540,),
    outgoing=(1, 2, 3),
    homes=(Home(1, 1), Home(65536, 7, b"u" * 16, "höst:7000")),
    next_replica=65541,
)


@st.composite
def configurations(draw: st.DrawFn) -> Configuration:
    members = draw(st.lists(st.integers(1, 2**62), min_size=1, max_size=12, unique=True))
    voters_end = draw(st.integers(1, len(members)))
    outgoing_end = draw(st.integers(voters_end, len(members)))
    homes = tuple(
        Home(
            member,
            draw(st.integers(1, 2**16 - 1)),
            draw(st.sampled_from([b"", b"x" * 16])),
            draw(st.sampled_from(["", "a:1", "höst:7000"])),
        )
        for member in draw(st.lists(st.sampled_from(members), unique=True))
    )
    return Configuration(
        tuple(members[:voters_end]),
        learners=tuple(members[outgoing_end:]),
        outgoing=tuple(members[voters_end:outgoing_end]),
        homes=homes,
        next_replica=max(members) + draw(st.integers(1, 9)),
    )


@settings(SEEDED)
@given(configurations())
def test_configuration_round_trips(configuration: Configuration) -> None:
    data = encode_configuration(configuration)
    assert decode_configuration(data) == configuration
    assert decode_configuration(memoryview(data)) == configuration


def test_version_1_encoding_is_stable() -> None:
    """These bytes are stored on disk, so any change to them requires a new format version."""
    configuration = Configuration((1, 2), learners=(5,), homes=(Home(5, 3, b"u" * 16, "h:1"),), next_replica=6)
    assert encode_configuration(configuration).hex() == (
        "0100"  # version, 0
        "0200010000000100"  # voters, learners, outgoing, homes
        "0600000000000000"  # next replica
        "010000000000000002000000000000000500000000000000"
        "0500000000000000" + "0300" + "10" + "03" + "75" * 16 + "683a31"
    )


def test_next_replica_defaults_to_highest_id_plus_one() -> None:
    configuration = Configuration((4, 2), learners=(9,))
    assert next_replica_of(configuration) == 10
    assert decode_configuration(encode_configuration(configuration)).next_replica == 10
    assert members_of(configuration) == {2, 4, 9}
    assert (node_of(FULL, 65536), node_of(FULL, 3)) == (7, 0)


@pytest.mark.parametrize(
    ("bad", "problem"),
    [
        (Configuration(()), "no voters"),
        (Configuration((1, 1)), "twice"),
        (Configuration((1,), learners=(1,)), "twice"),
        (Configuration((1,), learners=(2,), outgoing=(2,)), "twice"),
        (Configuration((0,)), "positive"),
        (Configuration((2**63,)), "positive"),
        (Configuration((1, 2), next_replica=2), "not above"),
        (Configuration((1,), homes=(Home(2, 2),)), "do not match the members"),
        (Configuration((1,), homes=(Home(1, 0),)), "invalid node ID or UUID"),
        (Configuration((1,), homes=(Home(1, 1, b"short"),)), "invalid node ID or UUID"),
        (Configuration((1,), homes=(Home(1, 1, b"", "a" * 256),)), "longer than"),
        (Configuration(tuple(range(1, MEMBERS_MAX + 2))), "more than"),
    ],
)
def test_encoding_rejects_invalid_configuration(bad: Configuration, problem: str) -> None:
    assert problem in problem_of(bad)
    with pytest.raises(ValueError, match=problem):
        encode_configuration(bad)


def test_decoding_rejects_truncated_or_trailing_bytes() -> None:
    data = encode_configuration(FULL)
    for end in range(len(data)):
        with pytest.raises(ValueError):
            decode_configuration(data[:end])
    with pytest.raises(ValueError, match="1 bytes too many"):
        decode_configuration(data + b"\x00")


@pytest.mark.parametrize("byte", [0, 1])
def test_decoding_rejects_unknown_version(byte: int) -> None:
    data = bytearray(encode_configuration(FULL))
    data[byte] = 2
    with pytest.raises(ValueError):
        decode_configuration(bytes(data))


def test_corrupted_encoding_is_rejected_or_valid() -> None:
    """With up to three random bytes overwritten, decoding either raises ValueError or returns a valid configuration
    that encodes to the same bytes.
    """
    draw = random.Random(1)
    good = encode_configuration(FULL)
    for _ in range(5000):
        data = bytearray(good)
        for _ in range(draw.randrange(1, 4)):
            data[draw.randrange(len(data))] = draw.randrange(256)
        try:
            decoded = decode_configuration(bytes(data))
        except ValueError:
            continue
        assert problem_of(decoded) == ""
        assert encode_configuration(decoded) == bytes(data)
