"""The pytest plugin that omits tests which have already passed. Only `make test-long` loads it."""

from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--omit-passed", metavar="FILE", help="omit the tests whose IDs are the lines of this file")


def passed(config: pytest.Config) -> set[str]:
    return set(Path(config.getoption("--omit-passed")).read_text(encoding="utf-8").splitlines())


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """This runs last, because tests/sampling.py must see all cases to mark the same ones as long in each run."""
    omitted = passed(config)
    config.hook.pytest_deselected(items=[item for item in items if item.nodeid in omitted])
    items[:] = [item for item in items if item.nodeid not in omitted]


def pytest_sessionfinish(session: pytest.Session) -> None:
    if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and passed(session.config):
        session.exitstatus = pytest.ExitCode.OK
