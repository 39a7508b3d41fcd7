"""A fixture that runs each test once per instruction set of the C extension."""

from collections.abc import Iterator
from typing import Any

import pytest

from paramserver.numerics import kernels


@pytest.fixture(params=["baseline", "avx2", "avx512"])
def native(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    module, problem = (kernels.native, "") if kernels.native else kernels.load("auto")
    assert module is not None, problem
    before = module.selected()
    module.select(request.param)
    if module.selected() != request.param:
        module.select(before)
        pytest.skip(f"this CPU has no {request.param}")
    monkeypatch.setattr(kernels, "native", module)
    yield module
    module.select(before)
