"""In the JAX examples, each rank uses its own device. Two CPU devices take the place of GPUs."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.lab.cluster import Cluster

EXAMPLES = Path(__file__).parents[3] / "examples"
SCRIPT = """
import runpy, sys, jax
used, loop = set(), runpy.run_path(f"{sys.argv[1]}/custom_loops/embed_jax.py")["main"]
batch = loop.__globals__["batch"]

def note_devices():
    used.update(device.id for array in jax.live_arrays() for device in array.devices())

loop.__globals__["batch"] = lambda *arguments: note_devices() or batch(*arguments)
loop(2, "devices")
print("JAX", used)

jax.config.update("jax_default_device", None)
example = runpy.run_path(f"{sys.argv[1]}/elastic_training/keras_cnn.py")
example["select_device"]()
print("Keras", {device.id for weight in example["network"]().weights for device in weight.value.devices()})
"""


@pytest.mark.rotating(1, among="examples on JAX")
def test_the_second_rank_computes_on_the_second_device():
    flags = f"{os.environ.get('XLA_FLAGS', '')} --xla_force_host_platform_device_count=2"
    variables = {"XLA_FLAGS": flags, "JAX_PLATFORMS": "cpu", "KERAS_BACKEND": "jax", "LOCAL_RANK": "1"}
    with Cluster(1) as cluster:
        environment = os.environ | variables | {"PARAMSERVER_SERVERS": cluster.endpoints}
        output = subprocess.check_output([sys.executable, "-c", SCRIPT, EXAMPLES], env=environment, text=True)
    assert output.splitlines()[-2:] == ["JAX {1}", "Keras {1}"]
