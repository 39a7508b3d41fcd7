"""The core's `dataclass` decorator behaves like the standard library's."""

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
DIRECTORIES = ("consensus", "paramserver/server", "paramserver/admin")
STANDARD = re.compile(r"^from dataclasses import .*\bdataclass\b", re.MULTILINE)


def make_class(decorator: Any, **options: Any) -> Any:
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
def test_dataclass_behavior_matches_standard_library(
    options: dict[str, bool], enforced: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both decorators give the same equality, hashing, ordering, repr and copying for each set of options."""
    monkeypatch.setattr("paramserver.consensus.core.dataclass.ENFORCE_FROZEN", enforced)

    def observe(cls: Any) -> list[Any]:
        instance, same, other = cls(a=1, b=(2,)), cls(a=1, b=(2,), c=3), cls(a=1, b=(3,))
        hashable = cls.__hash__ is not None
        return [
            instance == same,
            instance == other,
            instance == (1, (2,)),
            instance == make_class(dataclass, **options)(a=1, b=(2,)),
            hashable and hash(instance) == hash(same),
            hashable and len({instance, same, other}),
            instance < other if "order" in options else None,
            repr(instance),
            copy.copy(instance) == instance,
            dataclasses.astuple(dataclasses.replace(instance, a=5)),
            getattr(cls, "__match_args__", None),
        ]

    assert observe(make_class(dataclass, **options)) == observe(make_class(dataclasses.dataclass, **options))


@pytest.mark.parametrize("count", [0, 1])
def test_equality_and_hash_work_with_zero_or_one_field(count: int) -> None:
    """Instances with the same field values are equal and hash alike. They do not equal a tuple of those values."""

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


def test_decorator_keeps_custom_repr_eq_and_hash() -> None:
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
    enforced = make_class(dataclass, frozen=True)(a=1)
    monkeypatch.setattr("paramserver.consensus.core.dataclass.ENFORCE_FROZEN", False)
    assert enforced.__getstate__() == make_class(dataclass, frozen=True)(a=1).__getstate__()


def test_server_modules_do_not_import_standard_dataclass() -> None:
    modules = [path for directory in DIRECTORIES for path in (ROOT / directory).rglob("*.py")]
    assert [path.name for path in modules if STANDARD.search(path.read_text())] == []
