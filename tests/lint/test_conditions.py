"""Clients branch on an error's condition. Clients before 0.11.0 match phrases, which servers must therefore keep."""

import ast
from pathlib import Path

import pytest

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.common.released_errors import condition_in
from paramserver.server.catalogue.sessions import NotApplied, refusal
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.transport.refusals import to_error

ROOT = Path(__file__).parents[2]


def text_of(call, function):
    """Return the source of an error's message, which may be a variable that the function has assigned before."""
    message = call.args[1]
    if isinstance(message, ast.Name):
        assigned = [one for one in ast.walk(function) if isinstance(one, ast.Assign) and one.lineno < call.lineno]
        values = [one.value for one in assigned if ast.unparse(one.targets[0]) == message.id]
        message = max(values, key=lambda one: one.lineno, default=message)
    return ast.unparse(message)


@pytest.fixture(scope="module")
def errors():
    """The reason, the message and the source of the condition of every error that a server constructs."""
    found = set()
    for file in (*ROOT.glob("paramserver/server/**/*.py"), *ROOT.glob("paramserver/model/*.py")):
        for function in ast.walk(ast.parse(file.read_text())):
            for call in ast.walk(function) if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef) else ():
                if isinstance(call, ast.Call) and ast.unparse(call.func) in ("Refusal", "refusal") and call.args[1:]:
                    reason = ast.unparse(call.args[0]).removeprefix("Reason.")
                    condition = next((ast.unparse(one.value) for one in call.keywords if one.arg == "condition"), "")
                    found.add((file, call.lineno, reason, text_of(call, function), condition))
    return [one[2:] for one in found]


@pytest.mark.parametrize(
    ("condition", "phrase", "places"),
    [
        (Condition.PINNED, "is being saved by another client", 3),
        (Condition.TOO_MANY_PINS, "models are being saved", 2),
        (Condition.LOADING, "is being loaded", 6),
        (Condition.RATE_UNDER_WAY, "of the learning rate is under way", 1),
        (Condition.RANKS_DISAGREE, "the ranks disagree on", 1),
        (Condition.OLDER_SERVER, "may lack: it runs an older version", 3),
        (Condition.NOT_STARTED, "no server responds at", 1),
        (Condition.NODE_SILENT, "not respond, so the replicas cannot be placed", 1),
        (Condition.STARTING, " is starting: ", 1),
    ],
)
def test_the_servers_keep_the_phrases_that_released_clients_match(errors, condition, phrase, places):
    assert sum(phrase in text and named == f"Condition.{condition}" for _, text, named in errors) >= places


def test_a_server_names_every_condition_that_its_text_implies(errors):
    """Otherwise, a client would handle an error of a current server differently from the same error of an older one."""
    for reason, text, named in errors:
        if implied := condition_in(reason, text):
            assert named == f"Condition.{implied}", text


def test_only_one_module_matches_the_text_of_a_servers_error():
    """The one exception looks for gRPC's own words."""
    matching = set()
    for file in (*ROOT.glob("paramserver/**/*.py"), *ROOT.glob("worker/**/*.py")):
        text = file.read_text()
        for node in ast.walk(ast.parse(text)) if ".cause" in text or ".message" in text else ():
            if isinstance(node, ast.Compare) and isinstance(node.ops[0], ast.In | ast.NotIn):
                if getattr(node.comparators[0], "attr", "") in ("cause", "message"):
                    matching.add(ast.unparse(node))
    assert matching == {"'failed to connect' in refusal.message"}


def received(sent):
    return to_error(Refusal.from_detail(sent.code, sent.message, sent.detail()))


def test_an_exception_carries_the_fields_of_the_refusal():
    error = received(invalid("part", "0", 9))
    assert (error.reason, error.field, error.condition) == ("INVALID", "part", "")
    error = received(Refusal(Reason.CONFLICT, "any words", condition=Condition.OLDER_SERVER, feature="locks"))
    assert (error.reason, error.condition, error.feature) == ("CONFLICT", "OLDER_SERVER", "locks")


def test_a_name_in_the_message_of_a_current_server_is_no_condition():
    assert received(Refusal(Reason.CONFLICT, "'it is being saved' has a version or a publisher")).condition == ""


@pytest.mark.parametrize(
    ("reason", "message", "condition", "feature"),
    [
        ("CONFLICT", "version 3 of model 'm' is being saved by another client", "PINNED", ""),
        ("CONFLICT", "4 models are being saved, the cluster's limit", "TOO_MANY_PINS", ""),
        ("GONE", "table 't' has the changes since steps 2 to 4, not since step 1", "CHANGES_GONE", ""),
        ("GONE", "this replica has no pinned rows of table 't' at version 3", "", ""),
        (
            "CONFLICT",
            "model 'm' needs replace, which node 2 may lack: it runs an older version",
            "OLDER_SERVER",
            "replace",
        ),
        ("INVALID", "optimizer: expected one of sgd, momentum, adam, received replace", "OLDER_SERVER", "replace"),
        ("INVALID", "tables: got an unexpected keyword argument 'members'", "OLDER_SERVER", "named tables"),
        ("QUORUM", "nodes 2 and 3 do not respond, so the replicas cannot be placed", "NODE_SILENT", ""),
        ("INVALID", "node: expected 3, the node that responds at h:3, received 4", "", ""),
    ],
)
def test_the_condition_of_a_released_server_is_found_in_its_text(reason, message, condition, feature):
    found = Refusal.from_detail("FAILED_PRECONDITION", message, pb.ErrorDetail(reason=reason).SerializeToString())
    assert (found.condition, found.feature) == (condition, feature)


def test_a_result_from_the_snapshot_of_a_released_server_gets_its_condition():
    stored = refusal(Reason.CONFLICT, "change 2 of the learning rate is under way")
    assert received(NotApplied(stored)).condition == Condition.RATE_UNDER_WAY
