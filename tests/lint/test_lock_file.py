"""environments.lock agrees with the dependency groups of pyproject.toml."""

import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tools import environments

PROJECT = tomllib.loads(environments.PROJECT.read_text())["project"]


def applicable(lines):
    """Yield the requirements for this Python, with this package replaced by its dependencies."""
    for requirement in map(Requirement, lines):
        if requirement.name == "paramserver":
            yield from applicable(PROJECT["dependencies"])
            for extra in requirement.extras:
                yield from applicable(PROJECT["optional-dependencies"][extra])
        elif requirement.marker is None or requirement.marker.evaluate():
            yield requirement


@pytest.mark.parametrize("group", environments.ENVIRONMENTS)
def test_every_requirement_is_locked_to_a_version_in_its_range(group):
    versions = {pin.name: str(pin.specifier).removeprefix("==") for pin in applicable(environments.locked()[group])}
    for requirement in applicable(environments.requirements(group)):
        version = versions.get(canonicalize_name(requirement.name))
        assert version is not None, f"{requirement} is not locked; run `make lock`"
        assert version in requirement.specifier, f"{requirement} is locked to {version}; run `make lock`"


def test_lock_file_names_no_host_or_path():
    assert "/" not in environments.LOCK.read_text()


def test_environments_with_pytorch_allow_each_of_its_builds():
    for pins in environments.locked().values():
        if any(one.startswith("torch==") for one in pins):
            assert [one for one in pins if "cuda" in one or "triton" in one or "nvidia" in one or "+" in one] == []
