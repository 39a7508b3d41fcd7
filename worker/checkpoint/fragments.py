"""Stores the checkpoints of all fragments of a DiLoCo run in one file (format version 4).

A fragment is a subset of the run's tensors, which the servers store as a separate model. Weights keep their names.
Every other array of fragment N gets the prefix `fragment/N/`. The file's JSON text contains the JSON text of each
fragment.
"""

from __future__ import annotations

import json
from collections.abc import Sequence

from paramserver.errors import CheckpointError
from paramserver.model.fragments import are_fragments, fragment_name
from paramserver.worker.checkpoint.contents import KIND, Arrays, Checkpoint, packed, read_text, unpacked


def name_of(fragments: Sequence[Checkpoint]) -> str:
    """Return the name of the run that these fragments belong to."""
    return fragments[0].spec.name.removesuffix(".0" if len(fragments) > 1 else "")


def packed_all(fragments: Sequence[Checkpoint]) -> tuple[Arrays, str]:
    """Return the named arrays and the JSON text for all fragments.

    If there is only one checkpoint, the result is the same as that of `packed`.
    """
    if len(fragments) == 1:
        return packed(fragments[0])
    arrays: Arrays = {}
    texts = []
    for index, fragment in enumerate(fragments):
        own, text = packed(fragment)
        arrays |= {_stored_name(name, index): values for name, values in own.items()}
        texts.append(json.loads(text))
    return arrays, json.dumps({"kind": KIND, "version": 4, "fragments": texts})


def unpacked_all(arrays: Arrays, text: str) -> list[Checkpoint]:
    """Validate a file's arrays and JSON text, and return one checkpoint per fragment. Raises CheckpointError."""
    texts = read_text(text).get("fragments")
    if texts is None:
        return [unpacked(arrays, text)]
    corrupt = CheckpointError("its fragments do not form one run", "the file is corrupt")
    if not isinstance(texts, list) or not all(
        isinstance(one, dict) and isinstance(one.get("digests"), dict) for one in texts
    ):
        raise corrupt
    fragments, left = [], dict(arrays)
    for index, one in enumerate(texts):
        stored = {name: _stored_name(name, index) for name in one["digests"]}
        fragments.append(
            unpacked({name: left.pop(key) for name, key in stored.items() if key in left}, json.dumps(one))
        )
    specs = [one.spec for one in fragments]
    if left or not are_fragments(specs):
        raise corrupt
    if any(spec.name != fragment_name(name_of(fragments), index) for index, spec in enumerate(specs)):
        raise corrupt
    return fragments


def _stored_name(name: str, index: int) -> str:
    return f"fragment/{index}/{name}" if "/" in name else name
