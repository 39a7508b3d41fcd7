"""A fixture that runs each test once per instruction set of the C extension.

"careful" selects the loops that avoid subnormal numbers, which Intel processors always use.
"""

from collections.abc import Iterator
from typing import Any

import pytest

from paramserver.numerics import kernels


@pytest.fixture(params=["baseline", "avx2", "avx512", "avx2 careful"])
def native(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    module, problem = (kernels.native, "") if kernels.native else kernels.load("auto")
    assert module is not None, problem
    before = module.selected()
    wanted, *careful = request.param.split()
    module.select(wanted, careful)
    if module.selected() != wanted:
        module.select(before)
        pytest.skip(f"this CPU has no {wanted}")
    monkeypatch.setattr(kernels, "native", module)
    yield module
    module.select(before)
