"""Profiles processes: CPU time per thread from /proc, and stack samples from py-spy.

The kernel knows the names of gRPC's threads. The names of Python's threads come from py-spy.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

TOP = 5
SHARE_MIN = 0.02
GIL_RATE = 250
"""Samples per second when measuring how long the GIL is held."""


def py_spy() -> str:
    result = shutil.which("py-spy") or str(Path(sys.executable).with_name("py-spy"))
    if not Path(result).exists():
        raise SystemExit("--profile needs py-spy: pip install 'paramserver[dev]'")
    return result


class Threads:
    """Tracks CPU time per thread from the moment it is created. `processes` maps names to process IDs."""

    def __init__(self, processes: Mapping[str, int]) -> None:
        self._processes = processes
        self._names = {name: thread_names(pid) for name, pid in processes.items()}
        self._before = {name: thread_cpu_s(pid) for name, pid in processes.items()}

    def since(self, moved_gb: float) -> dict[str, list[str]]:
        """Return one line per thread of each process, busiest first, with its CPU seconds per GB pushed and pulled."""
        lines = {}
        for process, pid in self._processes.items():
            spent: Counter[str] = Counter()
            for thread, (kernel_name, seconds) in thread_cpu_s(pid).items():
                name = self._names[process].get(thread) or kernel_name
                spent[name] += seconds - self._before[process].get(thread, ("", 0.0))[1]
            per_gb = [(seconds / moved_gb, name) for name, seconds in spent.most_common() if moved_gb]
            lines[process] = [f"{seconds:.2f}  {name}" for seconds, name in per_gb if seconds >= 0.01]
        return lines


def thread_names(pid: int) -> dict[str, str]:
    command = [py_spy(), "dump", "--nonblocking", "--pid", str(pid)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    return {match[1]: match[2] for match in re.finditer(r'^Thread (\d+) \(.*?\): "([^"]+)"', done.stdout, re.MULTILINE)}


def thread_cpu_s(pid: int) -> dict[str, tuple[str, float]]:
    """Return each thread's kernel name and CPU seconds, by thread ID."""
    result = {}
    for task in Path(f"/proc/{pid}/task").iterdir():
        text = (task / "stat").read_text()
        fields = text[text.rfind(")") + 2 :].split()
        seconds = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
        result[task.name] = (text[text.find("(") + 1 : text.rfind(")")], seconds)
    return result


def record(processes: Mapping[str, int], seconds: int, directory: Path) -> dict[str, list[str]]:
    """Sample all processes concurrently, and return the summary from `top` for each.

    The collapsed stacks are written to NAME.txt in `directory`. Idle threads are not sampled.
    """
    directory.mkdir(parents=True, exist_ok=True)
    running = {}
    for name, pid in processes.items():
        out = directory / f"{name.replace(' ', '-')}.txt"
        command = [py_spy(), "record", "--pid", str(pid), "--duration", str(seconds), "--rate", "200", "--threads"]
        command += ["--nonblocking", "--format", "raw", "--output", str(out)]
        running[name] = (out, subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE))
    tops = {}
    for name, (out, process) in running.items():
        _, errors = process.communicate(timeout=seconds + 60)
        tops[name] = top(out.read_text()) if out.exists() else [f"no profile: {errors.decode(errors='replace')[-300:]}"]
    return tops


def interpreter_held_s(processes: Mapping[str, int], seconds: int, directory: Path) -> dict[str, float]:
    """Sample the processes for `seconds`, and return how long the GIL was held in each."""
    directory.mkdir(parents=True, exist_ok=True)
    running = {}
    for name, pid in processes.items():
        out = directory / f"{name.replace(' ', '-')}-interpreter.txt"
        command = [py_spy(), "record", "--gil", "--pid", str(pid), "--duration", str(seconds), "--rate", str(GIL_RATE)]
        command += ["--nonblocking", "--format", "raw", "--output", str(out)]
        running[name] = (out, subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
    held = {}
    for name, (out, process) in running.items():
        process.wait(timeout=seconds + 60)
        lines = out.read_text().splitlines() if out.exists() else []
        held[name] = sum(int(line.rpartition(" ")[2]) for line in lines) / GIL_RATE
    return held


def top(collapsed: str) -> list[str]:
    """Return one line per thread, busiest first, with its share of the samples and its top frames by self time."""
    by_thread: dict[str, Counter[str]] = {}
    for line in collapsed.splitlines():
        stack, _, count = line.rpartition(" ")
        frames = stack.split(";")
        by_thread.setdefault(thread_name(frames[0]), Counter())[frames[-1]] += int(count)
    total = sum(frames.total() for frames in by_thread.values()) or 1
    lines = []
    for thread, frames in sorted(by_thread.items(), key=lambda item: -item[1].total()):
        share = frames.total() / total
        if share >= SHARE_MIN:
            named = ", ".join(f"{frame} {count / total:.1%}" for frame, count in frames.most_common(TOP))
            lines.append(f"{share:6.1%}  {thread}: {named}")
    return lines


def thread_name(frame: str) -> str:
    """Extract the name from a frame of the form `thread (0x7f..): name`."""
    return frame.split(": ", 1)[1] if frame.startswith("thread (") and ": " in frame else "?"
