"""Finds and loads the mutations in this directory."""

import importlib
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import pytest

FOLDER = Path(__file__).parent


class Install(Protocol):
    def __call__(self, monkeypatch: pytest.MonkeyPatch) -> None: ...


@dataclass(frozen=True)
class Mutation:
    name: str
    hazard: str
    caught_by: tuple[str, ...]
    install: Install

    @property
    def hazard_number(self) -> int:
        match = re.search(r"\d+", self.hazard)
        if match is None:
            raise ValueError(f"mutation {self.name}: HAZARD {self.hazard!r} names no number")
        return int(match.group())


def names() -> list[str]:
    return sorted(path.stem.removeprefix("mutation_") for path in FOLDER.glob("mutation_*.py"))


def load_all() -> list[Mutation]:
    return [find(name) for name in names()]


def table() -> str:
    """Return the table of known bugs for tests/README.md, with one test that catches each bug."""
    lines = ["| known bug | mutation | caught by |", "|---|---|---|"]
    for mutation in sorted(load_all(), key=lambda mutation: (mutation.hazard_number, mutation.name)):
        file, _, test = mutation.caught_by[0].rpartition("/")[2].partition("::")
        more = f" and {len(mutation.caught_by) - 1} more" if len(mutation.caught_by) > 1 else ""
        lines.append(f"| {mutation.hazard.partition(': ')[2]} | `{mutation.name}` | `{file}::{test}`{more} |")
    return "\n".join(lines)


def find(name: str) -> Mutation:
    if not (FOLDER / f"mutation_{name}.py").exists():
        raise KeyError(f"no mutation {name!r}; there are: {', '.join(names())}")
    module = importlib.import_module(f"tests.mutations.mutation_{name}")
    return Mutation(module.NAME, module.HAZARD, tuple(module.CAUGHT_BY), module.install)
