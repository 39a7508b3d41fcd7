"""Runs `train.py`, and kills it when it reaches a line in a step.

Usage: `python -m tests.process.killed_at_line DIRECTORY [LINE STEP]`

STEP is the value of the script's variable `step`, or -1 before the loop. Without LINE and STEP, the script runs to its
end, and this module prints `visits:` and the JSON list of all such pairs.
"""

import json
import os
import random
import runpy
import signal
import sys

import numpy as np

SCRIPT = "train.py"


def main(directory, *numbers):
    fatal, visits = tuple(map(int, numbers)), []

    def trace(frame, event, _argument):
        if frame.f_code.co_filename != SCRIPT:
            return None
        if event == "line":
            visits.append((frame.f_lineno, frame.f_globals.get("step", -1)))
            if visits[-1] == fatal:
                os.kill(os.getpid(), signal.SIGKILL)
        return trace

    os.chdir(directory)
    sys.path.insert(0, directory)
    # Checkpoints include the global generators, even if the script never uses them.
    random.seed(0)
    np.random.seed(0)
    sys.settrace(trace)
    runpy.run_path(SCRIPT, run_name="__main__")
    sys.settrace(None)
    print("visits:", json.dumps(visits))


if __name__ == "__main__":
    main(*sys.argv[1:])
