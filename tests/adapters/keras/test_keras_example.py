"""`examples/elastic_training/keras_cnn.py` under `paramserver launch`, with a data file in the format of MNIST."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import numpy as np
import pytest

from paramserver.processes.child import completed
from tests.adapters.forked.python import python

EXAMPLE = str(Path(__file__).parents[3] / "examples/elastic_training/keras_cnn.py")
WAIT_S = 240.0
pytestmark = [pytest.mark.long] * (os.environ.get("KERAS_BACKEND") == "torch")  # CI runs it on JAX.


@pytest.mark.rotating(1, among="examples on JAX")
@pytest.mark.timeout(WAIT_S + 30)
def test_two_workers_learn_the_classes_that_only_the_other_has(tmp_path):
    """Worker 0 gets the even labels and worker 1 the odd labels. Both reach the same accuracy, above 50%.

    The label is the position of a bright stripe.
    """
    labels = np.arange(64) % 4
    images = np.random.default_rng(0).integers(0, 50, (64, 28, 28), np.uint8)
    for image, label in zip(images, labels, strict=True):
        image[6 * label + 2 : 6 * label + 6] = 255
    np.savez(tmp_path / "data.npz", x_train=images, y_train=labels, x_test=images, y_test=labels)
    launch = [sys.executable, "-m", "paramserver", "launch", "--local-servers", str(tmp_path / "state"), "-n", "2"]
    script = [python(), EXAMPLE, "--data", str(tmp_path / "data.npz"), "--rounds", "5"]
    ran = completed([*launch, "--cold-restarts", "--", *script], WAIT_S)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    first, second = re.findall(r"worker \d: 32 images, 5 rounds, test accuracy (\S+)", ran.stdout)
    assert first == second
    assert float(first) > 0.5
