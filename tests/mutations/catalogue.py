"""Finds and loads the mutations in this directory."""

import importlib
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import pytest

FOLDER = Path(__file__).parent
VARIABLE = "PARAMSERVER_TEST_MUTATION"
"""Names the mutation that `startup/sitecustomize.py` installs in a subprocess."""
GUARANTEES = FOLDER.parents[1] / "docs/guarantees.md"


class Install(Protocol):
    def __call__(self, monkeypatch: pytest.MonkeyPatch) -> None: ...


@dataclass(frozen=True)
class Mutation:
    name: str
    hazard: str
    caught_by: tuple[str, ...]
    install: Install
    in_subprocesses: bool
    """Whether the servers and workers that a test starts get the bug too."""

    @property
    def hazard_number(self) -> int:
        match = re.search(r"\d+", self.hazard)
        if match is None:
            raise ValueError(f"mutation {self.name}: HAZARD {self.hazard!r} names no number")
        return int(match.group())

    def required_failures(self) -> list[list[str]]:
        """Return lists of tests, each of which must have a failure with this bug.

        A test that the page of guarantees cites must fail itself. Without such a test, any test may fail.
        """
        cited = cited_by_guarantees()
        cases: dict[str, list[str]] = {}
        for test in self.caught_by:
            if citation(test) in cited:
                cases.setdefault(citation(test), []).append(test)
        return list(cases.values()) or [list(self.caught_by)]


def citation(test: str) -> str:
    """Return a test's ID as the manual cites it, without its directory and parameters."""
    return test.partition("[")[0].rpartition("/")[2]


def cited_by_guarantees() -> set[str]:
    return set(re.findall(r"`(test_\w+\.py::test_\w+)`", GUARANTEES.read_text()))


def names() -> list[str]:
    return sorted(path.stem.removeprefix("mutation_") for path in FOLDER.glob("mutation_*.py"))


def load_all() -> list[Mutation]:
    return [find(name) for name in names()]


def find(name: str) -> Mutation:
    if not (FOLDER / f"mutation_{name}.py").exists():
        raise KeyError(f"no mutation {name!r}; there are: {', '.join(names())}")
    module = importlib.import_module(f"tests.mutations.mutation_{name}")
    in_subprocesses = getattr(module, "IN_SUBPROCESSES", False)
    return Mutation(module.NAME, module.HAZARD, tuple(module.CAUGHT_BY), module.install, in_subprocesses)
