"""Each documented combination of extras can be installed, with one CuPy and one major version of CUDA.

Resolving reads the package index, whose contents change without any commit, so that test is long.
"""

import re
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from paramserver.worker.device.installation import COMMANDS

ROOT = Path(__file__).parents[2]
UV = ROOT / ".venv-lock/bin/uv"
TABLE = re.findall(r"^\| (\d+) \| .+ \| `(pip install .+)` \|$", (ROOT / "docs/guide/gpus.md").read_text(), re.M)
CUDA_OF = {command: int(version) for version, command in TABLE}
"""The major version of CUDA that the GPU guide promises for each of its commands."""


def combinations():
    """Return the guide's commands, and those of all other pages and examples that name several extras."""
    files = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*/*.py")]
    pattern = r"(paramserver\[[\w-]+,[\w,-]+\])'?((?: '[^'\n]+')*)"
    found = {
        f"pip install '{extras}'{more}" for file in files for extras, more in re.findall(pattern, file.read_text())
    }
    return sorted(found | set(CUDA_OF))


def test_the_hints_and_the_guide_name_the_extra_with_the_right_cupy():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert {command: version for version, command in COMMANDS.items()}.items() <= CUDA_OF.items()
    for command, version in CUDA_OF.items():
        needs = [one for extra in re.search(r"\[(.*)\]", command)[1].split(",") for one in extras[extra]]
        assert re.findall(r"cupy-cuda(\d+)x", " ".join(needs)) == [str(version)], command


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("command", combinations())
def test_a_documented_combination_resolves(command):
    """The resolver downloads only metadata. `make test-long` installs it."""
    wanted = "\n".join(shlex.split(command)[2:]).replace("paramserver[", ".[")
    options = ["--no-config", "--no-annotate", "--python", sys.executable, "--python-platform", "x86_64-manylinux_2_34"]
    done = subprocess.run([UV, "pip", "compile", "-", *options], input=wanted, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    if command in CUDA_OF:
        version = str(CUDA_OF[command])
        assert re.findall(r"^cupy-cuda(\d+)x==", done.stdout, re.M) == [version]
        assert re.findall(r"^nvidia-cuda-(?:nvrtc|runtime)(?:-cu\d+)?==(\d+)", done.stdout, re.M) == [version] * 2
