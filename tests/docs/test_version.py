"""The package, the Helm chart and the changelog agree on the version, and pages name releases by version."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

from tests.compat.archives import releases

ROOT = Path(__file__).resolve().parents[2]
CHANGELOG = (ROOT / "CHANGELOG.md").read_text()
VERSIONS = re.findall(r"^(?:##|\|) (\d\S+)", CHANGELOG, re.MULTILINE)
"""The versions of the changelog's sections, and then those of its table of earlier releases."""


def test_the_package_and_the_chart_have_the_version_of_the_newest_section() -> None:
    package = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    chart = (ROOT / "deploy/helm/paramserver/Chart.yaml").read_text()
    assert package == VERSIONS[0]
    assert re.findall(r"^(?:version|appVersion): (\S+)$", chart, re.MULTILINE) == [package, package]


def test_the_changelog_lists_each_version_once_with_the_newest_first() -> None:
    versions = [tuple(map(int, version.split("."))) for version in VERSIONS]
    assert versions == sorted(set(versions), reverse=True)


def test_only_the_changelog_names_the_commit_of_a_release() -> None:
    commits = [commit[:7] for commit in releases()]
    assert len(commits) == len(VERSIONS) - 1
    pages = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *(ROOT / "docs").rglob("*.md")]
    named = re.compile(rf"(?<!-)(?:{'|'.join(commits)})")  # After a hyphen, it is part of a fixture's file name.
    assert [page.name for page in pages if named.search(page.read_text())] == []
