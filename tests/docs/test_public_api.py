"""The public names and signatures are locked and documented."""

from __future__ import annotations

import builtins
import difflib
import re
import typing

from paramserver.numerics.optimizers import OPTIMIZERS
from tools import api, docstrings, reference

ENTRIES = list(api.entries())
CALLS = [entry for entry in ENTRIES if "(" in entry.shown and not entry.shown.startswith("class ")]
ARRAYS = {"pull", "pull_later", "push", "push_pull", "buffer", "accumulate", "wait", "model"}
"""Calls that accept or return arrays."""


def test_public_api_matches_the_lock_file() -> None:
    """A changed name or signature fails until `make generate` records it for review."""
    there, here = api.LOCK.read_text().splitlines(), api.lock().splitlines()
    changed = "\n".join(difflib.unified_diff(there, here, api.LOCK.name, "the code", lineterm="", n=1))
    assert not changed, f"if this change is intended, run make generate:\n{changed}"


def test_every_public_name_has_a_docstring() -> None:
    assert len(ENTRIES) > 80
    assert [entry.name for entry in ENTRIES if not entry.doc] == []
    # The docstring that a dataclass generates does not count.
    assert [entry.name for entry in ENTRIES if entry.doc.startswith(f"{entry.name.rpartition('.')[2]}(")] == []


def test_every_call_documents_its_exceptions() -> None:
    makers = {*OPTIMIZERS, "bsp"}
    silent = [call.name for call in CALLS if "aise" not in call.doc and call.name.rpartition(".")[2] not in makers]
    # A digest of existing tensors has no error to document.
    assert set(silent) <= {"paramserver.Tensors.digest"}


def test_array_calls_document_their_shapes() -> None:
    """Each call that accepts or returns arrays mentions their shape, except for calls that refer to another call."""
    array_calls = [call for call in CALLS if call.name.rpartition(".")[2] in ARRAYS]
    assert len(array_calls) >= 2 * len(ARRAYS) - 1
    without = [call.name for call in array_calls if "shape" not in call.doc and "as of `push_pull`" not in call.doc]
    spared = {
        "paramserver.Model.pull_later",
        "paramserver.Model.wait",
        "paramserver.Model.push",
        "paramserver.aio.Model.push",
    }
    assert set(without) <= spared, "document the array shapes of these calls"


def test_timeouts_document_their_unit() -> None:
    blocking = [call for call in CALLS if "timeout" in call.shown and ".aio." not in call.name]
    assert [call.name for call in blocking if not re.search("second|as of|as in|future", call.doc, re.IGNORECASE)] == []


def in_reference() -> set[str]:
    return {entry.path for entries in reference.ENTRIES.values() for entry in entries}


def test_every_public_name_is_in_the_reference() -> None:
    """The reference pages include every exported name, and no name that a public module does not export."""
    listed = in_reference()
    modules = {entry.name for entry in ENTRIES if entry.shown == entry.name}
    missing = [entry.name for entry in ENTRIES if not {entry.name, entry.name.rpartition(".")[0]} & listed]
    assert set(missing) <= modules, "add them to tools/reference.py"
    checked = {name for name in listed if name.rpartition(".")[0] in modules}
    assert checked <= {entry.name for entry in ENTRIES}, "these names are not exported"


def test_every_type_that_a_public_call_returns_is_in_the_reference() -> None:
    """Each project type that appears as a return or property type in the lock file has a reference entry."""
    returned = set()
    for line in api.LOCK.read_text().splitlines():
        # A line is either `call(arguments) -> type` or `property: type`.
        if not line.startswith("class ") and (match := re.search(r"(?:\) -> |^[\w.]+: )(.*)$", line)):
            returned |= set(re.findall(r"[A-Za-z_][\w.]*", match[1]))
    ours = {name.rpartition(".")[2] for name in returned if not name.startswith(("np.", "npt.", "torch."))}
    ours -= {*dir(builtins), *typing.__all__, "Array", "Flat", "Position", "T"}
    assert {"Description", "Saved", "ModelSpec"} <= ours
    listed = in_reference()
    listed |= {entry.name for entry in ENTRIES if entry.name.rpartition(".")[0] in listed}
    assert ours - {name.rpartition(".")[2] for name in listed} == set(), "add them to tools/reference.py"


def test_the_reference_shows_every_public_member() -> None:
    """The reference comes from the sources, and the lock file from the imported classes. Both have the same members."""
    pages = "".join(page.read_text() for page in (api.ROOT / "docs/reference").glob("*.md"))
    sections = dict(re.findall(r"^## `(\S+)`\n(.*?)(?=^## |^<!--)", pages, re.MULTILINE | re.DOTALL))
    complete = {entry.path for entries in reference.ENTRIES.values() for entry in entries if entry.only is None}
    members = [entry.name.rsplit(".", 1) for entry in ENTRIES if entry.name.rpartition(".")[0] in complete]
    assert len(members) > 100
    assert [(owner, name) for owner, name in members if not re.search(rf"[`.]{name}`", sections[owner])] == []


def test_a_docstring_becomes_markdown() -> None:
    doc = "Push.\n\nArgs:\n    step: The step, as in\n        a: b.\n\nReturns:\n    Weights: new ones.\n\nMore text."
    expected = (
        "Push.\n\n**Args**\n\n- `step`: The step, as in\n    a: b.\n\n**Returns**\n\nWeights: new ones.\n\nMore text."
    )
    assert docstrings.markdown(doc) == expected
