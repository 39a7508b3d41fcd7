"""Turns the CuPy examples of the GPU guide into complete scripts, as the guide tells its readers to."""

import re
import textwrap
from pathlib import Path

PAGE = Path(__file__).parents[3] / "docs/guide/gpus.md"


def scripts():
    """Return the guide's script, and a variant for each later fragment. A fragment with a loop replaces the loop."""
    blocks = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    script, *fragments = (one for one in blocks if "torch." not in one)
    (loop,) = re.findall(r"    for step in .*\n.*\n", script)
    found = [script]
    for fragment in fragments:
        text = script.replace(loop, ("" if "for step in" in fragment else loop) + textwrap.indent(fragment, "    "))
        if "LossScale" in fragment:
            text = text.replace("initial=initial", "initial=initial, non_finite=paramserver.NonFinite.SKIP")
        found.append(text)
    return found
