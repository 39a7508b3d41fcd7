"""Users' text reaches `/metrics` without control characters."""

from prometheus_client import generate_latest

from paramserver.server.observe import metrics
from paramserver.wire.offsets import Progress


def text_of(*families):
    return b"".join(generate_latest(metrics._One(family)) for family in families).decode()


def test_a_partition_with_control_characters_is_escaped_and_has_one_series():
    offsets = dict.fromkeys(["a\x1b[2J\r", "a\\x1b[2J\\x0d", "b\udcff"], 3)
    text = text_of(*metrics._streams({"m": Progress(offsets=offsets)}))
    assert text.replace("\n", "").isprintable()
    assert text.count(r'paramserver_stream_offset{model="m",partition="a\\x1b[2J\\x0d"} 3.0') == 1
    assert r'partition="b\\udcff"' in text


def test_every_kind_of_family_escapes_its_labels():
    families = (
        metrics._gauge("a", "A.", {"\x1b": 1}, ["name"]),
        metrics._counter("b", "B.", ["name"], {"\x1b": 1}),
        metrics._histograms("c", "C.", ["name"], [1.0], {("\x1b",): ([1, 0], 0.5)}),
    )
    assert "\x1b" not in text_of(*families)
