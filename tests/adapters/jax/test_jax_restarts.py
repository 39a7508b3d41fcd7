"""The loops of the JAX guide, with its optax chain, are killed and then run again without a launcher."""

import re
import textwrap

import pytest

from paramserver.lab.cluster import Cluster, ServerOptions
from tests.process.restarts import ROOT, SHORT_LEASES, STEPS, restarted_and_undisturbed

LOOP, CHAIN, FLAX = (
    re.sub(r"(?m)^-.*\n|^[+ ]", "", block)
    for block in re.findall(r"```(?:diff|python)\n(.*?)```", (ROOT / "docs/guide/jax.md").read_text(), re.DOTALL)
)
AROUND = f"""
import types, jax, optax, paramserver
params, decays, STEPS = dict(w=jax.numpy.ones(3)), dict(w=True), {STEPS}
net = types.SimpleNamespace(apply=None)
batch = lambda *position: position
loss_and_gradient = lambda params, *position: (0, dict(w=params["w"] - sum(position)))
gradients = lambda state, batch: loss_and_gradient(state.params, *batch)[1]
with paramserver.connect() as client:
"""


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(CHAIN + LOOP.partition("\n")[2], id="chain"),
        pytest.param(LOOP, id="adam", marks=pytest.mark.long),
        pytest.param(
            f"from flax.training.train_state import TrainState\n{CHAIN}{FLAX}", id="flax", marks=pytest.mark.long
        ),
    ],
)
def test_a_killed_loop_of_the_guide_resumes_bit_identically(body, tmp_path):
    (tmp_path / "train.py").write_text(AROUND + textwrap.indent(body, "    "))
    with Cluster(1, options=ServerOptions(flags=SHORT_LEASES)) as cluster:
        restarted, undisturbed = restarted_and_undisturbed(cluster.endpoints, tmp_path / "train.py")
    assert restarted == undisturbed != {}
