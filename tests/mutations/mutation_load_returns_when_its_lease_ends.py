"""A load returns when a renewal finds the model open, although the data groups still have the previous model."""

import asyncio

import pytest

from paramserver.worker.checkpoint.load import Loader

NAME = "load_returns_when_its_lease_ends"
HAZARD = "15: a linearizable read returns the replaced model after a load has returned (M4)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_reused_names.py::test_no_lookup_reads_the_old_model_after_a_load_has_returned",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def until_either_ends(self, grant, filling):
        async with self._given_up_unless_done(grant):
            both = [asyncio.create_task(filling), asyncio.create_task(self._renew(grant))]
            try:
                done, _ = await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for task in both:
                    task.cancel()
            return done.pop().result() or await self._catalogue.describe(model=grant.model.model)

    monkeypatch.setattr(Loader, "_under_lease", until_either_ends)
