"""The wheel ships one package, typed, and nothing else; what the documentation says of installing it holds."""

from __future__ import annotations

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
FOLDERS = {"paramserver": "paramserver", "consensus": "paramserver/consensus", "worker": "paramserver/worker"}
"""In the repository, and in the wheel."""
SUFFIXES = (".py", ".pyi", ".typed", ".html", ".c", ".h")
PAGES = (ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted((ROOT / "docs").rglob("*.md")))
SOURCES = sorted(path for package in ("paramserver", "worker", "benchmarks") for path in (ROOT / package).rglob("*.py"))
INSTALL = re.compile(r"pip install +(?:'([^'\n]+)'|\"([^\"\n]+)\"|([^\s`'\"]+))")


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Iterator[zipfile.ZipFile]:
    folder = tmp_path_factory.mktemp("wheel")
    subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(folder)],
        cwd=ROOT,
        check=True,
        capture_output=True,
    )
    (built,) = folder.glob("*.whl")
    with zipfile.ZipFile(built) as archive:
        yield archive


def metadata(wheel: zipfile.ZipFile) -> Message:
    (name,) = (name for name in wheel.namelist() if name.endswith(".dist-info/METADATA"))
    return Parser().parsestr(wheel.read(name).decode())


def test_wheel_contents(wheel: zipfile.ZipFile) -> None:
    names = wheel.namelist()
    (entry_points,) = (name for name in names if name.endswith(".dist-info/entry_points.txt"))
    commands = wheel.read(entry_points).decode()
    info = entry_points.split("/")[0]
    shipped = {name for name in names if name.split("/")[0] != info}
    assert {name.split("/")[0] for name in shipped} == {"paramserver"}
    assert [name for name in shipped if not name.endswith(SUFFIXES)] == [
        f"paramserver/numerics/kernels/{binary_name()}"
    ]
    assert "-cp311-abi3-" in (wheel.filename or "")
    assert "paramserver/py.typed" in shipped
    assert any(name.startswith(f"{info}/") and name.endswith("LICENSE") for name in names)
    assert "paramserver = paramserver.cli:main" in commands
    there = {
        f"{place}/{path.relative_to(ROOT / folder)}"
        for folder, place in FOLDERS.items()
        for path in (ROOT / folder).rglob("*.*")
        if path.suffix in SUFFIXES
    }
    assert there - shipped == set()


def shown(paths: tuple[Path, ...] | list[Path]) -> list[tuple[str, str]]:
    """(file, what `pip install` is given there), where that is this package."""
    found = []
    for path in paths:
        for groups in INSTALL.findall(path.read_text(encoding="utf-8")):
            what = "".join(groups)
            if what.startswith(("paramserver", ".", "git+", "dist/")):
                found.append((str(path.relative_to(ROOT)), what))
    return found


def problem(what: str, extras: set[str], built: str) -> str:
    """Why pip could not do it; empty where it can."""
    what = what.replace(f"dist/{built}", "paramserver")
    try:
        one = Requirement(f"paramserver{what[1:]}" if what.startswith(".") else what)  # a folder has extras, too
    except InvalidRequirement as error:
        return str(error)
    unknown = one.extras - extras
    return f"no such extras: {', '.join(sorted(unknown))}" if unknown else ""


def test_what_is_shown_can_be_installed(wheel: zipfile.ZipFile) -> None:
    """In pages and in messages: the form is pip's, and the wheel has the extra."""
    extras = set(metadata(wheel).get_all("Provides-Extra", []))
    built = Path(wheel.filename or "").name
    found = [*shown(PAGES), *shown(SOURCES)]
    assert len(found) > 10
    assert [(where, what, why) for where, what in found if (why := problem(what, extras, built))] == []
    assert problem("paramserver[nothing]", extras, built)
    assert problem("git+https://host/paramserver[demo]", extras, built)
    assert problem("dist/paramserver-0.0.9-py3-none-any.whl[demo]", extras, built), "another version than is built"


def test_the_first_install_names_where_the_package_comes_from() -> None:
    """It is on no index: by its name alone pip would find nothing, or a stranger's package. Afterwards the name adds an
    extra to what is installed, so other pages lead to this one first."""
    first = [what for where, what in shown(PAGES) if where == "README.md"]
    assert first[0].startswith(".") or "@ git+https://" in first[0], first
    for page in PAGES[2:]:
        text = page.read_text(encoding="utf-8")
        if shown([page]):
            assert "README.md#install-and-first-success" in text, f"{page.name} does not say how to install the package"


def test_every_extra_of_the_readme_is_there(wheel: zipfile.ZipFile) -> None:
    extras = set(metadata(wheel).get_all("Provides-Extra", []))
    (line,) = (line for line in (ROOT / "README.md").read_text().splitlines() if line.startswith("**Extras:**"))
    named = set(re.findall(r"`([a-z]+)`", line))
    assert {"cli", "demo", "gpu", "torch", "jax", "checkpoint", "lab"} <= named <= extras
