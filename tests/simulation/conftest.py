"""Adds the result on the parent commit to the report of a test that fails with a new seed."""

import pytest

from tests.simulation import parent


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report, mark = (yield), item.get_closest_marker("new_seed")
    if mark and call.when == "call" and report.failed and not item.config.getoption("--mutation"):
        report.sections.append(("The parent commit", parent.verdict_of_test(item.nodeid, *mark.args)))
    return report
