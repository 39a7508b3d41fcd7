"""Run lint, and the tests and mutations that belong to the changed files. `make check` runs this.

The tests of lists and generated files, which tests/lists.txt names, always run. `make generate` updates such files.

A file uses another if it imports or names it. A test file also uses whatever its helpers use.

  A test file                  runs itself.
  Any other file               runs the test files that use it, or else those that use its nearest users.
  A file of the product        also runs the unit or adapter tests that are named after it or its directory.
  A conftest.py                runs the test files in and below its directory.
  Data that no file names      counts as used by the Python files in its directory.
  A mutation                   runs if it has changed, or if it uses a changed file.

Without --all, each changed file runs at most six test files: those whose paths share the most words with its own.
A file outside the adapters then runs tests/adapters only if it has no other tests. Long tests never run.
"""

from __future__ import annotations

import argparse
import re
import shlex
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tools import changes
from tools.related import MUTATION, Uses, shared_words

FILES_MAX = 6
LISTS = "tests/lists.txt"
ADAPTERS = "tests/adapters/"
OTHER_ENVIRONMENT = re.compile(r"tests/adapters/|tests/unit/worker/device/")
MANUAL_TARGETS = ("test-browser", "test-deploy", "test-engines", "test-llm", "test-versions")
"""CI omits these targets, which need root or large downloads. They are reported, but not run."""
NO_TESTS = 5
"""The exit status of pytest if it has selected no test."""


@dataclass
class Plan:
    tests: set[str] = field(default_factory=set)
    mutations: set[str] = field(default_factory=set)
    unchecked: list[str] = field(default_factory=list)
    """Each changed file for which nothing runs, with the reason."""


def target_of(test: str) -> str:
    """Return the make target for a test file that needs another environment, or else an empty string."""
    if not test.startswith(ADAPTERS):
        return ""
    directory = test.split("/")[2]
    return "test-torch" if directory == "keras" else f"test-{directory}"


def base_of(root: Path, commit: str | None) -> str:
    """Return the last commit that HEAD shares with `commit`, or else with the upstream branch or main."""
    candidates = [commit] if commit else ["@{upstream}", "main"]
    for candidate in candidates:
        try:
            base = changes.git(root, "merge-base", "HEAD", candidate).strip()
        except subprocess.CalledProcessError:
            continue
        print(f"Changes since {base[:8]} ({candidate}):")
        return base
    sys.exit(f"check: Git finds no common commit with {' or '.join(candidates)}; name one: make check ARGS=COMMIT")


def closest(path: str, tests: Iterable[str]) -> list[str]:
    ranked = sorted(tests, key=lambda test: (-shared_words(path, test), not test.startswith("tests/unit/"), test))
    return ([test for test in ranked if "adapters/" in path or not target_of(test)] or ranked)[:FILES_MAX]


def select(root: Path, changed: Sequence[str], *, everything: bool) -> Plan:
    """Select and print the tests and mutations of each changed file."""
    plan, uses = Plan(), Uses(root, {*changes.listed(root, "--cached"), *changed})
    for path in changed:
        related, mutations = uses.tests(path) | uses.namesakes(path), uses.mutations(path)
        runnable = {test for test in related if target_of(test) not in MANUAL_TARGETS}
        manual = sorted({f"make {target_of(test)}" for test in related - runnable})
        tests = sorted(runnable) if everything else closest(path, runnable)
        omitted = len(runnable) - len(tests)
        lines = [*tests, *sorted(mutations), *(f"not run: {command}" for command in manual)]
        if omitted:
            lines.append(f"not run: {omitted} more test files, which --all selects")
        print("\n    ".join([f"  {path}", *(lines or ["only the lists"])]))
        # The tests of lists cover the pages, and whatever cites a deleted file.
        if not tests and not mutations and not path.endswith(".md") and (root / path).exists():
            plan.unchecked.append(f"{path}: {'run ' + ' and '.join(manual) if manual else 'no test uses it'}")
        plan.tests.update(tests)
        plan.mutations |= mutations
    return plan


def commands(root: Path, plan: Plan) -> dict[str, list[str]]:
    """Return the command of each step, by the step's name."""
    make = ["make", "--no-print-directory"]
    by_target = defaultdict(list)
    for test in sorted(plan.tests):
        by_target[target_of(test)].append(test)
        if test.startswith("tests/unit/worker/device/"):
            by_target["test-gpu"].append(test)
    pytest = [sys.executable, "-m", "pytest", "-m", "not long"]
    steps = {"lint": [*make, "lint"], "lists": [*pytest, "--quiet", *(root / LISTS).read_text().split()]}
    if core := by_target.pop("", None):
        workers = ["-n", "2", "--dist", "loadfile"] if len(core) > 1 else []
        steps["tests"] = [*pytest, *workers, *core]
    for target, tests in by_target.items():
        steps[target] = [*make, target, f"ARGS={shlex.join(tests)}"]
    if names := sorted(path.removeprefix(MUTATION).removesuffix(".py") for path in plan.mutations):
        # `make mutants` installs PyTorch and CuPy, which most mutations do not need.
        if any(OTHER_ENVIRONMENT.search((root / path).read_text()) for path in plan.mutations):
            steps["mutations"] = [*make, "mutants", f"ARGS={shlex.join(names)}"]
        else:
            steps["mutations"] = [sys.executable, "-m", "tests.mutations.runner", *names]
    return steps


def main(args: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit", nargs="?", help="compare with this commit (default: the upstream branch, or main)")
    parser.add_argument("--all", action="store_true", help="run every test file that belongs to a changed file")
    parser.add_argument("--dry-run", action="store_true", help="print the selection and the commands, but run nothing")
    options, root = parser.parse_args(args), Path.cwd()
    print("Each changed file runs the tests and mutations that use it. For the rules, run: make check ARGS=--help")
    changed = changes.changed(root, base_of(root, options.commit))
    plan = select(root, changed, everything=options.all)
    results = {}
    for name, command in commands(root, plan).items():
        print(f"=== {shlex.join(command)}", flush=True)
        if options.dry_run:
            results[name] = "not run"
        elif (status := subprocess.run(command, check=False).returncode) == NO_TESTS and name == "tests":
            results[name] = "NOT CHECKED: all tests in these files are long or need CuPy"
        else:
            results[name] = "FAILED" if status else "passed"
    print("=== Summary")
    for name, result in results.items():
        print(f"{name:<16} {result}")
    for line in plan.unchecked:
        print(f"NOT CHECKED      {line}")
    if not changed:
        print("No file has changed. To check earlier commits, run: make check ARGS=COMMIT")
    return int("FAILED" in results.values())


if __name__ == "__main__":
    sys.exit(main())
