"""Each NumPy and CuPy training example of the manual is killed, and then runs again without a launcher."""

import re
import textwrap

import pytest

from paramserver.lab.cluster import Cluster, ServerOptions
from tests.adapters.gpu import guide
from tests.process.restarts import ROOT, SHORT_LEASES, STEPS, restarted_and_undisturbed
from tests.sampling import rotating

EXAMPLES = {
    f"{page.stem}-{number}": block
    for page in (ROOT / "README.md", *sorted((ROOT / "docs/guide").glob("*.md")))
    if page != guide.PAGE
    for number, block in enumerate(re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL))
    if re.search(r"\.(push_pull|contribute|finish)\(", block) and "torch" not in block
}
AROUND_FRAGMENT = """
import numpy as np, paramserver
initial = gradients = {"w": np.ones((4, 2), np.float32), "b": np.ones(2, np.float32)}
micro_batches = samples = [0, 1]
gradient_of = lambda _: gradients
backward_pass = lambda weights=gradients: weights.items()
train = lambda base: {name: array / 2 for name, array in base.items()}
with paramserver.connect() as client:
"""
OPENING = 'model = client.model("m", optimizer=paramserver.adam(0.1), rank=0, initial=initial)\n'


@pytest.fixture(scope="module")
def servers():
    with Cluster(1, options=ServerOptions(flags=SHORT_LEASES)) as cluster:
        yield cluster.endpoints


def script_of(block):
    """Add what a block leaves to the reader. A block that pushes once is repeated until the model is trained."""
    if not re.search(r"model\.(steps|rounds)\(", block):
        loop = f"while True:\n{textwrap.indent(block, '    ')}    if model.step >= {STEPS}: break\n"
        block = loop.replace("min_workers=4", "min_workers=1")
    if "connect(" in block:
        return re.sub(r'"127.0.0.1:7101[^"]*"', "None", block)
    return AROUND_FRAGMENT + textwrap.indent(block if "client.model(" in block else OPENING + block, "    ")


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=[pytest.mark.cupy] * bool(re.search("cupy|Link", EXAMPLES[name]))) for name in EXAMPLES],
)
@pytest.mark.rotating(6)
def test_a_killed_block_of_the_manual_resumes(servers, name, tmp_path):
    (tmp_path / "train.py").write_text(script_of(EXAMPLES[name]))
    restarted, undisturbed = restarted_and_undisturbed(servers, tmp_path / "train.py")
    ((version, _),) = restarted.values()
    if 'rank="any"' in EXAMPLES[name]:  # The new process takes an unused rank, which has its own steps.
        assert version == STEPS + 2
    else:
        assert (version, restarted) == (STEPS, undisturbed)


@pytest.mark.cupy
@pytest.mark.parametrize("number", rotating(range(len(guide.scripts())), 1))
def test_a_killed_script_of_the_gpu_guide_resumes(servers, number, tmp_path):
    (tmp_path / "train.py").write_text(guide.scripts()[number])
    restarted, undisturbed = restarted_and_undisturbed(servers, tmp_path / "train.py")
    assert (restarted["linear-1"][0], restarted) == (STEPS, undisturbed)


@pytest.mark.parametrize("name", ["accumulate", "asyncio", pytest.param("cupy", marks=pytest.mark.cupy), "numpy"])
def test_a_killed_example_resumes(servers, name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    text, rank = (ROOT / f"examples/custom_loops/embed_{name}.py").read_text(), ["0"] * (name == "numpy")
    (tmp_path / "train.py").write_text(text.replace("ranks=RANKS", "ranks=1") if rank else text)
    restarted, undisturbed = restarted_and_undisturbed(servers, "train.py", servers, *rank)
    assert restarted == undisturbed != {}
