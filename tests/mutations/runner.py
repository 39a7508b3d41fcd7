"""Runs each mutation's tests with the bug installed, and checks that they fail.

`python -m tests.mutations.runner` (`make mutants`) first checks that the tests pass without a mutation. It then prints
one line per mutation and a final `N caught, M missed`, and exits with 1 if a mutation was missed.
"""

from __future__ import annotations

import argparse
import itertools
import os
import re
import subprocess
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from paramserver.processes.patience import Patience
from tests.mutations import catalogue
from tests.mutations.catalogue import Mutation

ROOT = Path(__file__).resolve().parents[2]
MUTATION_S_MAX = 180
_FAILED = re.compile(r"^FAILED (\S+)", re.MULTILINE)


@dataclass(frozen=True)
class Verdict:
    """The result of testing one mutation. `output` is pytest's output."""

    mutation: Mutation
    caught_by: str
    """The tests that failed, or "" if the mutation was missed."""
    seconds: float
    output: str

    def line(self) -> str:
        outcome = "caught" if self.caught_by else "MISSED"
        by = f"by {self.caught_by}" if self.caught_by else f"named: {' '.join(self.mutation.caught_by)}"
        return f"{outcome}  {self.mutation.name:<36} hazard {self.mutation.hazard}; {by} ({self.seconds:.1f} s)"


def needs_cupy(test: str) -> bool:
    return test.startswith(("tests/adapters/gpu/", "tests/unit/worker/device/"))


def python_for(test: str) -> str:
    if needs_cupy(test):
        return str(ROOT / ".venv-softgpu/bin/python")
    return str(ROOT / ".venv-torch/bin/python") if test.startswith("tests/adapters/") else sys.executable


def pytest_run(
    tests: Sequence[str], *options: str, seconds: float, python: str = ""
) -> subprocess.CompletedProcess[str]:
    """Run tests of one environment. Long tests are omitted, because CI must catch each mutation without them.

    `python` replaces the interpreter of that environment.
    """
    # The child must not inherit this process's pytest options or its pytest-xdist worker identity.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment["OMP_NUM_THREADS"] = "1"
    # With one of these variables, pytest explains a failed comparison in full. For long values, that takes minutes.
    environment["CI"] = environment["BUILD_NUMBER"] = ""
    if not python:
        (python,) = set(map(python_for, tests))
    command = [python, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-m", "not long", *options, *tests]
    if needs_cupy(tests[0]):
        command = [python, "-m", "tests.softgpu", *command]
    patience = Patience(seconds)
    with subprocess.Popen(
        command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as running:
        while True:
            try:
                output, _ = running.communicate(timeout=0.5)
                return subprocess.CompletedProcess(command, running.returncode, output)
            except subprocess.TimeoutExpired:
                if patience.over:
                    running.kill()
                    raise


def first_failure(mutation: Mutation, tests: Sequence[str], python: str) -> tuple[str, str]:
    """Return the first test that fails with the bug, or "", and pytest's output. A setup error is no failure."""
    try:
        result = pytest_run(tests, "-x", "--mutation", mutation.name, seconds=MUTATION_S_MAX, python=python)
    except subprocess.TimeoutExpired as error:
        return "", f"timed out after {MUTATION_S_MAX} s\n{error.output}"
    failed = _FAILED.search(result.stdout) if result.returncode == 1 else None
    return failed.group(1) if failed else "", result.stdout


def judge(mutation: Mutation, python: str = "") -> Verdict:
    """Run the mutation's tests. It is caught only if all of its `required_failures` occur."""
    began, failures = time.monotonic(), []
    for tests in mutation.required_failures():
        failure, output = first_failure(mutation, tests, python)
        if not failure:
            return Verdict(mutation, "", time.monotonic() - began, f"not caught by {' '.join(tests)}\n{output}")
        failures.append(failure)
    return Verdict(mutation, ", ".join(failures), time.monotonic() - began, output)


def named_tests(mutations: Sequence[Mutation]) -> list[str]:
    return sorted({test for mutation in mutations for test in mutation.caught_by})


def main(args: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutations.runner", description="run the mutation tests")
    parser.add_argument("names", nargs="*", metavar="NAME", help="mutations to run (default: all)")
    parser.add_argument("--jobs", type=int, default=2, help="number of parallel jobs (default: 2)")
    options = parser.parse_args(args)
    mutations = [catalogue.find(name) for name in options.names] if options.names else catalogue.load_all()
    began = time.monotonic()
    for _, group in itertools.groupby(sorted(named_tests(mutations), key=python_for), python_for):
        tests = list(group)
        clean = pytest_run(tests, "-n", str(options.jobs), seconds=MUTATION_S_MAX * len(tests))
        if clean.returncode != 0:
            print(clean.stdout)
            print("these tests fail without a mutation; fix them before you test mutations")
            return 1
    missed = 0
    with ThreadPoolExecutor(options.jobs) as pool:
        for verdict in pool.map(judge, mutations):
            print(verdict.line(), flush=True)
            if not verdict.caught_by:
                missed += 1
                print(verdict.output, flush=True)
    print(f"{len(mutations)} mutations in {time.monotonic() - began:.0f} s")
    print(f"{len(mutations) - missed} caught, {missed} missed")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
