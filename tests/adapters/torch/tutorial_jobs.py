"""Runs the script and the launch commands of a tutorial."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from tests.adapters.loop_warnings import loop_warnings

ROOT = Path(__file__).parents[3]
VICTIMS = {"10": r"server 1 at \S+ process (\d+)", "20": r"2 workers, processes \d+, (\d+)"}
RESULTS = re.compile(r"^\[\d\] (?:step|digest|checksum) .*$", re.MULTILINE)


def script(page: str, hook: str) -> str:
    """Return the page's script with 30 steps, each of which prints its loss and runs `hook` before its update."""
    text: str
    (text,) = re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    update = "    optimizer.step()\n"
    for shown, changed in {"= 3000,": "= 30,", "step % 100 == 0": "True", update: hook + update}.items():
        assert text.count(shown) == 1
        text = text.replace(shown, changed)
    return f"import pathlib, time\n{text}"


def train(page: str, directory: Path, state: str, program: str = sys.executable) -> str:
    """Run the page's command for `state`, and return its output.

    Kills a server if the script waits at step 10, and a worker if it waits at step 20.
    """
    (words,) = re.findall(rf"^(paramserver launch .*{state} .*-- )python train.py$", (ROOT / page).read_text(), re.M)
    output = ""
    with subprocess.Popen(
        [sys.executable, "-m", *words.split(), program, "train.py"],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(ROOT), "PARAMSERVER_SEGMENT_BYTES": str(8 << 20)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as job:
        try:
            assert job.stdout is not None
            for line in job.stdout:
                output += line
                if waiting := re.search(r"waiting at (\d+)", line):
                    os.kill(int(re.findall(VICTIMS[waiting[1]], output)[0]), signal.SIGKILL)
                    (directory / f"killed-{waiting[1]}").touch()
            assert job.wait() == 0, output
        finally:
            job.kill()
    assert not loop_warnings(output)
    return output
