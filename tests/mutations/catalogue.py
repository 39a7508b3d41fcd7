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


def find(name: str) -> Mutation:
    if not (FOLDER / f"mutation_{name}.py").exists():
        raise KeyError(f"no mutation {name!r}; there are: {', '.join(names())}")
    module = importlib.import_module(f"tests.mutations.mutation_{name}")
    return Mutation(module.NAME, module.HAZARD, tuple(module.CAUGHT_BY), module.install)
