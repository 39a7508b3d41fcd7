"""Tests for the contents of the wheel and for the documented installation commands."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from email.message import Message
from email.parser import Parser
from pathlib import Path

import pytest
from packaging.requirements import InvalidRequirement, Requirement

from paramserver.numerics.kernels.build import binary_name

ROOT = Path(__file__).resolve().parents[2]
DIRECTORIES = {"paramserver": "paramserver", "consensus": "paramserver/consensus", "worker": "paramserver/worker"}
"""Maps each source directory to its path in the wheel."""
SUFFIXES = (".py", ".pyi", ".typed", ".html", ".c", ".h")
PAGES = (ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted((ROOT / "docs").rglob("*.md")))
SOURCES = sorted(path for package in ("paramserver", "worker", "benchmarks") for path in (ROOT / package).rglob("*.py"))
INSTALL = re.compile(r"pip install +(?:'([^'\n]+)'|\"([^\"\n]+)\"|([^\s`'\"]+))")

QUICK_COMPILER = f"""sh -c 'exec {os.environ.get("CC") or "cc"} "$@" -O0' cc"""
"""These tests never load the binary, and optimizing it would take most of their time."""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Iterator[zipfile.ZipFile]:
    directory = tmp_path_factory.mktemp("wheel")
    subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(directory)],
        cwd=ROOT,
        env=os.environ | {"CC": QUICK_COMPILER},
        check=True,
        capture_output=True,
    )
    (built,) = directory.glob("*.whl")
    with zipfile.ZipFile(built) as archive:
        yield archive


def metadata(wheel: zipfile.ZipFile) -> Message:
    (name,) = (name for name in wheel.namelist() if name.endswith(".dist-info/METADATA"))
    return Parser().parsestr(wheel.read(name).decode())


def test_wheel_contains_one_complete_typed_package(wheel: zipfile.ZipFile) -> None:
    """The wheel has all source files, one abi3 binary, `py.typed`, the license and the console script."""
    names = wheel.namelist()
    (entry_points,) = (name for name in names if name.endswith(".dist-info/entry_points.txt"))
    commands = wheel.read(entry_points).decode()
    info = entry_points.split("/")[0]
    shipped = {name for name in names if name.split("/")[0] != info}
    assert {name.split("/")[0] for name in shipped} == {"paramserver"}
    assert [name for name in shipped if not name.endswith(SUFFIXES)] == [
        f"paramserver/numerics/kernels/{binary_name()}"
    ]
    assert "-cp314-abi3-" in (wheel.filename or "")
    assert "paramserver/py.typed" in shipped
    assert any(name.startswith(f"{info}/") and name.endswith("LICENSE") for name in names)
    assert "paramserver = paramserver.cli:main" in commands
    expected = {
        f"{place}/{path.relative_to(ROOT / directory)}"
        for directory, place in DIRECTORIES.items()
        for path in (ROOT / directory).rglob("*.*")
        if path.suffix in SUFFIXES
    }
    assert expected - shipped == set()


def install_targets(paths: tuple[Path, ...] | list[Path]) -> list[tuple[str, str]]:
    """Return (file, argument) for each `pip install` of this package in the given files."""
    targets = []
    for path in paths:
        for groups in INSTALL.findall(path.read_text(encoding="utf-8")):
            what = "".join(groups)
            if what.startswith(("paramserver", ".", "git+", "dist/")):
                targets.append((str(path.relative_to(ROOT)), what))
    return targets


def problem(what: str, extras: set[str], built: str) -> str:
    """Return the reason why the requirement is invalid, or an empty string if it is valid."""
    what = what.replace(f"dist/{built}", "paramserver")
    try:
        requirement = Requirement(f"paramserver{what[1:]}" if what.startswith(".") else what)  # A path can have extras.
    except InvalidRequirement as error:
        return str(error)
    unknown = requirement.extras - extras
    return f"no such extras: {', '.join(sorted(unknown))}" if unknown else ""


def test_documented_install_commands_are_valid(wheel: zipfile.ZipFile) -> None:
    """Each `pip install` in the documentation or source has valid syntax and names only existing extras."""
    extras = set(metadata(wheel).get_all("Provides-Extra", []))
    built = Path(wheel.filename or "").name
    targets = [*install_targets(PAGES), *install_targets(SOURCES)]
    assert len(targets) > 10
    assert [(where, what, why) for where, what in targets if (why := problem(what, extras, built))] == []
    assert problem("paramserver[nothing]", extras, built)
    assert problem("git+https://host/paramserver[demo]", extras, built)
    assert problem("dist/paramserver-0.0.9-py3-none-any.whl[demo]", extras, built), "a wrong version must fail"


def test_the_first_install_names_where_the_package_comes_from() -> None:
    """The README first installs from a checkout or a Git URL, and other pages with install commands link to it.

    The package is not on an index, so its bare name would find nothing or an unrelated package.
    """
    first = [what for where, what in install_targets(PAGES) if where == "README.md"]
    assert first[0].startswith(".") or "@ git+https://" in first[0], first
    for page in PAGES[2:]:
        text = page.read_text(encoding="utf-8")
        if install_targets([page]):
            assert "README.md#install-and-first-success" in text, f"{page.name} does not link to the install section"


def test_wheel_provides_every_extra_in_the_manual(wheel: zipfile.ZipFile) -> None:
    extras = set(metadata(wheel).get_all("Provides-Extra", []))
    section = (ROOT / "docs/guide/libraries.md").read_text().partition("## Extras\n")[2].partition("\n## ")[0]
    named = set(re.findall(r"`([a-z0-9]+)`", section))
    assert {"cli", "demo", "gpu", "torch", "jax", "checkpoint", "lab"} <= named <= extras
