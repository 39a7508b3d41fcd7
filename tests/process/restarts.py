"""Kills a training script at its third push, and runs it again from its first line.

Usage: `python -m tests.process.restarts SCRIPT ARGUMENT ...` runs the script until that kill.
"""

import os
import runpy
import signal
import subprocess
import sys
from pathlib import Path
from unittest import mock

import paramserver
from paramserver.worker.api.model.loop import observers
from paramserver.worker.api.model.steps import ModelSteps

ROOT = Path(__file__).parents[2]
STEPS = 6
SHORT_LEASES = ("--segment-bytes", str(4 << 20), "--lease-ms", "1000")


def run(words):
    until = ModelSteps.until
    with (
        mock.patch.object(sys, "argv", words),
        mock.patch.object(ModelSteps, "until", lambda self, _, unit, **more: until(self, STEPS, unit, **more)),
    ):
        runpy.run_path(words[0], run_name="__main__")


def finish(servers, words):
    """Run the script. Return the version and the digest of each model, and delete the models."""
    run(words)
    with paramserver.connect(servers) as client:
        found = {one.name: client.model(one.name).pull(consistency=paramserver.LINEARIZABLE) for one in client.models()}
        for name in found:
            client.delete(name, force=True)
    return {name: (weights.version, weights.digest()) for name, weights in found.items()}


def restarted_and_undisturbed(servers, script, *arguments):
    words = [str(script), *arguments]
    path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))  # It may name the software device.
    with mock.patch.dict(os.environ, PARAMSERVER_SERVERS=servers, PYTHONPATH=path):
        killed = subprocess.run([sys.executable, "-m", __name__, *words], capture_output=True, text=True)
        assert killed.returncode == -signal.SIGKILL, killed.stderr
        return finish(servers, words), finish(servers, words)


def _kill(event, steps, _number):
    if event == "push" and steps.step >= 2:
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    observers.append(_kill)
    run(sys.argv[1:])
