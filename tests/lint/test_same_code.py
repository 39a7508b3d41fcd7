"""The check that a commit changes only comments and docstrings."""

import pytest

from tools.same_code import code_of

PYTHON = 'LIMIT = 3\n"""Old."""\n\ndef f(x):\n    """Old."""\n    return x + "text"  # old\n'
PROTO = 'message A {\n  // old\n  string url = 1 [json_name = "a//text"]; /* old */\n}\n'


@pytest.mark.parametrize(("path", "source"), [("a.py", PYTHON), ("a.proto", PROTO)])
def test_comments_may_differ_but_strings_and_numbers_may_not(path, source):
    code = code_of(path, source)
    assert code_of(path, source.replace("old", "new").replace("Old", "New")) == code
    assert code_of(path, source.replace("text", "other")) != code
    assert code_of(path, source.replace("3", "4").replace("1", "2")) != code
