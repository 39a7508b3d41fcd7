"""Clients recognize some server errors by a phrase, so rewording one would silently disable a retry."""

import ast
from pathlib import Path

import pytest

from paramserver.common.conditions import Condition
from paramserver.common.errors import invalid
from paramserver.net.tls_problems import why_named
from paramserver.worker.transport.refusals import to_error

PACKAGE = Path(__file__).parents[2] / "paramserver"


@pytest.fixture(scope="module")
def messages():
    files = [*PACKAGE.glob("server/**/*.py"), *PACKAGE.glob("model/*.py")]
    nodes = (node for file in files for node in ast.walk(ast.parse(file.read_text())))
    return [ast.unparse(node) for node in nodes if isinstance(node, ast.JoinedStr)]


@pytest.mark.parametrize(
    ("condition", "phrase", "places"),
    [
        (Condition.PINNED, "is being saved by another client", 3),
        (Condition.BUSY, "models are being saved", 1),
        (Condition.BUSY, "is being loaded", 1),
        (Condition.RATE_UNDER_WAY, "of the learning rate is under way", 1),
        (Condition.CHANGES_GONE, "not since step", 1),
        (Condition.RANKS_DISAGREE, "the ranks disagree on", 1),
        (Condition.OLDER_SERVER, "may lack: it runs an older version", 2),
        (Condition.NOT_STARTED, "no server responds at", 1),
        (Condition.NODE_SILENT, "not respond, so the replicas cannot be placed", 1),
    ],
)
def test_the_servers_keep_the_phrases_that_clients_match(messages, condition, phrase, places):
    assert sum(phrase in message and condition.matches(message) for message in messages) >= places


def test_an_exception_carries_the_reason_and_the_field():
    error = to_error(invalid("part", "0", 9))
    assert (error.reason, error.field) == ("INVALID", "part")


def test_the_launcher_recognizes_the_descriptions_of_tls_problems():
    assert Condition.ONE_SIDED_TLS.matches(why_named("WRONG_VERSION_NUMBER", ""))
    for reason in ("TLSV1_ALERT_UNKNOWN_CA", "CERTIFICATE_VERIFY_FAILED", "OTHER"):
        assert Condition.UNTRUSTED_PEER.matches(why_named(reason, ""))
