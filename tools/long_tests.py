"""Run the parts of `make test-long`, omit the tests that have already passed, and print one summary.

    python -m tools.long_tests TARGET...

Each part is a make target that runs pytest once, with the options in the make variable OMIT_PASSED. A result counts
only for the same commit, uncommitted changes, commands and test variables. Failed and skipped tests run again.
"""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tools import changes

RECORDS = Path("build/test-long")
MAKE = ("make", "--no-print-directory")


@dataclass
class Part:
    target: str
    result: str = "not run"
    seconds: float = 0.0
    passed_earlier: int = 0
    outcomes: dict[str, str] = field(default_factory=dict)


def directory_for(tree: str, targets: Sequence[str]) -> Path:
    """Return the directory for the results of these targets on this tree."""
    commands = subprocess.run([*MAKE, "--dry-run", *targets], stdout=subprocess.PIPE, check=True).stdout
    variables = sorted(one for one in os.environ.items() if one[0].startswith(("PARAMSERVER_", "PYTEST_ADDOPTS")))
    return RECORDS / hashlib.sha256(repr((tree, commands, variables)).encode()).hexdigest()[:16]


def outcomes(record: Path) -> dict[str, str]:
    """Read each test's outcome from a file of tests/recording.py. A killed run can leave an incomplete last line."""
    rows = re.findall(r"^[\d.]+\t(\w+)\t(.+)\n", record.read_text(encoding="utf-8", errors="replace"), re.MULTILINE)
    return {test: outcome for outcome, test in rows}


def run(part: Part, directory: Path, tree: str) -> None:
    """Run the tests of one part that have not passed yet."""
    directory.mkdir(parents=True, exist_ok=True)
    earlier = list(directory.glob("*.durations"))
    passed = {test for record in earlier for test, outcome in outcomes(record).items() if outcome == "passed"}
    (omitted := directory / "passed").write_text("".join(f"{test}\n" for test in sorted(passed)), encoding="utf-8")
    (record := directory / f"{time.time_ns()}.durations").touch()
    part.passed_earlier = len(passed)
    print(f"=== {part.target}: {len(passed)} tests have already passed", flush=True)
    command = [*MAKE, part.target, f"OMIT_PASSED=-p tests.resuming --omit-passed={omitted}"]
    began = time.monotonic()
    with subprocess.Popen(command, env=os.environ | {"PYTEST_RECORD": str(record.with_suffix("").resolve())}) as make:
        try:
            part.result = "FAILED" if make.wait() else "passed"
        except KeyboardInterrupt:
            make.wait()  # Ctrl-C has also reached pytest, which now stops its servers.
            part.result = "INTERRUPTED"
    part.seconds, part.outcomes = time.monotonic() - began, outcomes(record)
    if changes.fingerprint(Path.cwd()) != tree:
        record.unlink()
        part.result += " (not saved, because files have changed during the run)"


def summarize(parts: Sequence[Part]) -> None:
    print("=== Summary")
    for part in parts:
        for test, outcome in part.outcomes.items():
            if outcome != "passed":
                print(f"{outcome.upper()} {part.target} {test}")
    row = "{:<20} {:>7} {:>7} {:>7} {:>7} {:>7}  {}".format
    print(row("part", "earlier", "passed", "failed", "skipped", "minutes", "result"))
    for part in parts:
        counts = Counter(part.outcomes.values())
        numbers = part.passed_earlier, counts["passed"], counts["failed"], counts["skipped"]
        print(row(part.target, *numbers, f"{part.seconds / 60:.1f}", part.result))


def main(targets: Sequence[str]) -> int:
    if not targets:
        sys.exit(__doc__)
    try:
        tree = changes.fingerprint(Path.cwd())
    except subprocess.CalledProcessError as error:
        sys.exit(f"test-long: cannot identify the commit; run it in a Git checkout: {os.fsdecode(error.stderr)}")
    directory, parts = directory_for(tree, targets), [Part(target) for target in targets]
    for part in parts:
        run(part, directory / part.target, tree)
        if part.result.startswith("INTERRUPTED"):
            break
    summarize(parts)
    passed = all(part.result.startswith("passed") for part in parts)
    print("test-long passed." if passed else "test-long has NOT passed. Run it again to resume.")
    print(f"The results and failure reports are in {directory}. Delete it to repeat all tests.")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
