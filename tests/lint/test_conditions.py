"""Clients branch on an error's condition, and never on its text (A5 errors-are-data)."""

import ast
from pathlib import Path

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.worker.transport.refusals import to_error

ROOT = Path(__file__).parents[2]


def test_no_module_matches_the_text_of_a_servers_error():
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


def test_a_name_in_the_message_is_no_condition():
    assert received(Refusal(Reason.CONFLICT, "'it is being saved' has a version or a publisher")).condition == ""
