"""Tests that the invariant citations in the code match docs/invariants.md."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
NAMED = dict(re.findall(r"^### ([A-Z]\d+) (\S+)$", (ROOT / "docs" / "invariants.md").read_text(), re.MULTILINE))
CITED = re.compile(
    r"(?<![\w.#])([SMRACWIDEPFJLNTXY]\d\d?)[ \n]+(?:# +)?([a-z][a-z0-9]*(?:-[a-z0-9]+)*)(?=[),:;. \n]|$)"
)
DIRECTORIES = ("benchmarks", "consensus", "paramserver", "proto", "tests", "worker")


def cited() -> dict[tuple[str, str], str]:
    """Map each cited (ID, name) pair to one file that cites it."""
    listed = subprocess.run(
        ["git", "ls-files", *DIRECTORIES], cwd=ROOT, capture_output=True, text=True, check=True
    ).stdout
    citations = {}
    for path in listed.split():
        if path.endswith((".py", ".proto", ".txt")) and "_pb2" not in path and "test_invariants" not in path:
            for citation in CITED.findall((ROOT / path).read_text()):
                if "-" in citation[1] or citation[1] in NAMED.values():
                    citations[citation] = path
    return citations


def test_every_citation_matches_a_documented_invariant() -> None:
    assert {citation: path for citation, path in cited().items() if NAMED.get(citation[0]) != citation[1]} == {}


def test_every_invariant_is_cited() -> None:
    assert len(NAMED) > 40
    assert set(NAMED.items()) - set(cited()) == set()


def test_code_does_not_cite_documents_outside_the_repository() -> None:
    pattern = "R[U]LES|H[A]ZARDS|F[A]ULTS|D[E]SIGN section"
    result = subprocess.run(["git", "grep", "-nwE", pattern, "--", ":!docs"], cwd=ROOT, capture_output=True, text=True)
    assert result.stdout == ""
