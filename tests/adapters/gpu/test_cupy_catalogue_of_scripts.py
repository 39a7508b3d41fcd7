"""Both commands judge the catalogue's CuPy scripts rightly, and the README's CuPy script runs as printed."""

import itertools
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.lab.cluster import Cluster
from tests.sampling import rotating
from tests.verdicts.catalogue import COMMANDS, check, names

pytestmark = [pytest.mark.cupy, pytest.mark.timeout(600)]


@pytest.mark.parametrize("case", rotating(list(itertools.product(names("cupy"), COMMANDS)), 1), ids="-".join)
def test_a_script_is_judged_rightly(case, tmp_path):
    check(*case, tmp_path)


def test_the_script_of_the_readme_approaches_the_optimum():
    readme = (Path(__file__).parents[3] / "README.md").read_text()
    (script,) = (one for one in re.findall(r"```python\n(.*?)```", readme, re.DOTALL) if "import cupy" in one)
    with Cluster(1) as cluster:
        environment = os.environ | {"PARAMSERVER_SERVERS": cluster.endpoints}
        output = subprocess.check_output([sys.executable, "-c", script], env=environment, text=True)
    assert float(output) == pytest.approx(1, abs=0.05)
