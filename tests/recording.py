"""Records each test's duration and each failure while pytest runs, for `.ci/run`.

If `PYTEST_RECORD` is set to a path, each finished test appends its seconds, outcome and ID to `PATH.durations`,
separated by tabs. The seconds include the test's fixtures. The report of a failure goes to `PATH.failures` at once.
"""

import os
from collections import defaultdict

import pytest


class Recorder:
    def __init__(self, path: str) -> None:
        self._path = path
        self._phases: defaultdict[str, list[pytest.TestReport]] = defaultdict(list)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._append("failures", f"=== {report.nodeid}\n{report.longreprtext}")
        self._phases[report.nodeid].append(report)
        if report.when == "teardown":
            phases = self._phases.pop(report.nodeid)
            seconds = sum(phase.duration for phase in phases)
            outcome = next((phase.outcome for phase in phases if not phase.passed), "passed")
            self._append("durations", f"{seconds:.3f}\t{outcome}\t{report.nodeid}")

    def _append(self, suffix: str, text: str) -> None:
        with open(f"{self._path}.{suffix}", "a", encoding="utf-8", errors="backslashreplace") as file:
            file.write(text + "\n")


def pytest_configure(config: pytest.Config) -> None:
    # Remove the variable, so that pytest-xdist's workers and nested runs of pytest record nothing.
    if path := os.environ.pop("PYTEST_RECORD", None):
        config.pluginmanager.register(Recorder(path))
