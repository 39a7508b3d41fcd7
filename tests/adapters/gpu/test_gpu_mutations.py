"""The tests with CuPy catch each known bug of the GPU code."""

import pytest

from tests.mutations import catalogue
from tests.mutations.runner import judge, needs_cupy

pytestmark = [pytest.mark.cupy, pytest.mark.softgpu]


@pytest.mark.parametrize(
    "mutation", [one for one in catalogue.load_all() if needs_cupy(one.caught_by[0])], ids=lambda one: one.name
)
def test_gpu_mutation_is_caught(mutation):
    verdict = judge(mutation)
    assert verdict.caught_by, verdict.output
