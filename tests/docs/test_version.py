"""The package, the Helm chart and the changelog agree on the version, and pages name releases by version."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CHANGELOG = (ROOT / "CHANGELOG.md").read_text()
SECTIONS = re.findall(r"^## (\S+)", CHANGELOG, re.MULTILINE)


def test_the_package_and_the_chart_have_the_version_of_the_newest_section() -> None:
    package = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    chart = (ROOT / "deploy/helm/paramserver/Chart.yaml").read_text()
    assert package == SECTIONS[0]
    assert re.findall(r"^(?:version|appVersion): (\S+)$", chart, re.MULTILINE) == [package, package]


def test_the_changelog_has_one_section_per_version_with_the_newest_first() -> None:
    versions = [tuple(map(int, section.split("."))) for section in SECTIONS]
    assert versions == sorted(set(versions), reverse=True)


def test_only_the_changelog_names_the_commit_of_a_release() -> None:
    commits = re.findall(r"^Commit `([0-9a-f]{7})", CHANGELOG, re.MULTILINE)
    assert len(commits) >= len(SECTIONS) - 1
    pages = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *(ROOT / "docs").rglob("*.md")]
    named = re.compile(rf"(?<!-)(?:{'|'.join(commits)})")  # After a hyphen, it is part of a fixture's file name.
    assert [page.name for page in pages if named.search(page.read_text())] == []
