"""The decorator of the core makes classes that behave as those of the standard library."""

import copy
import dataclasses
import pickle
import re
from pathlib import Path
from typing import Any

import pytest

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Home

ROOT = Path(__file__).resolve().parents[4]
FOLDERS = ("consensus", "paramserver/server", "paramserver/admin")
STANDARD = re.compile(r"^from dataclasses import .*\bdataclass\b", re.MULTILINE)


def made(decorator: Any, **options: Any) -> Any:
    @decorator(slots=True, **options)
    class Value:
        a: int
        b: Any = dataclasses.field(default_factory=list)
        c: int = dataclasses.field(default=0, compare=False, repr=False)

    return Value


@pytest.mark.parametrize(
    "options",
    [{}, {"frozen": True}, {"eq": False}, {"frozen": True, "order": True}, {"frozen": True, "kw_only": True}],
    ids=str,
)
@pytest.mark.parametrize("enforced", [False, True], ids=["production", "tests"])
def test_values_compare_hash_and_print_as_those_of_the_standard_library(
    options: dict[str, bool], enforced: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paramserver.consensus.core.dataclass.ENFORCE_FROZEN", enforced)

    def seen(cls: Any) -> list[Any]:
        one, same, other = cls(a=1, b=(2,)), cls(a=1, b=(2,), c=3), cls(a=1, b=(3,))
        hashable = cls.__hash__ is not None
        return [
            one == same,
            one == other,
            one == (1, (2,)),
            one == made(dataclass, **options)(a=1, b=(2,)),
            hashable and hash(one) == hash(same),
            hashable and len({one, same, other}),
            one < other if "order" in options else None,
            repr(one),
            copy.copy(one) == one,
            dataclasses.astuple(dataclasses.replace(one, a=5)),
            getattr(cls, "__match_args__", None),
        ]

    assert seen(made(dataclass, **options)) == seen(made(dataclasses.dataclass, **options))


@pytest.mark.parametrize("count", [0, 1])
def test_values_with_few_fields_compare(count: int) -> None:
    @dataclass(frozen=True, slots=True)
    class Nothing:
        pass

    @dataclass(frozen=True, slots=True)
    class One:
        a: int

    cls, arguments = ((Nothing, ()), (One, (7,)))[count]
    assert cls(*arguments) == cls(*arguments) != arguments
    assert len({cls(*arguments), cls(*arguments)}) == 1
    assert One(1) != One(2)


def test_a_class_keeps_its_own_methods() -> None:
    @dataclass(frozen=True, slots=True)
    class Name:
        text: str

        def __repr__(self) -> str:
            return "a name"

        def __eq__(self, other: object) -> bool:
            return isinstance(other, Name) and self.text.lower() == other.text.lower()

        def __hash__(self) -> int:
            return 5

    assert (repr(Name("a")), Name("a"), hash(Name("a"))) == ("a name", Name("A"), 5)


def test_frozen_values_reject_assignments_in_tests() -> None:
    with pytest.raises(dataclasses.FrozenInstanceError):
        Home(1, 2, b"u", "a:1").address = "b:2"  # type: ignore[misc]


def test_values_can_be_copied_and_pickled() -> None:
    home = Home(1, 2, b"u", "a:1")
    assert pickle.loads(pickle.dumps(home)) == copy.deepcopy(home) == copy.copy(home) == home


def test_enforcement_does_not_change_the_pickled_state(monkeypatch: pytest.MonkeyPatch) -> None:
    enforced = made(dataclass, frozen=True)(a=1)
    monkeypatch.setattr("paramserver.consensus.core.dataclass.ENFORCE_FROZEN", False)
    assert enforced.__getstate__() == made(dataclass, frozen=True)(a=1).__getstate__()


def test_a_server_makes_no_class_by_the_standard_decorator() -> None:
    modules = [path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")]
    assert [path.name for path in modules if STANDARD.search(path.read_text())] == []
