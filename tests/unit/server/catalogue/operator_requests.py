"""Sends an operator's requests to the metadata group's leader of a mock cluster."""

import asyncio
from unittest.mock import Mock

import pytest

import paramserver
from paramserver.common.errors import Reason, Refusal
from paramserver.server.catalogue.commands import CommandEnvelope, CreateModel
from paramserver.server.catalogue.placement.administration import (
    Administration,
)
from tests.unit import skipping
from tests.unit.server.catalogue.healing_helpers import committer, leading
from tests.unit.server.catalogue.shape import SECRET

GB = 10**9


def dense(name, gigabytes):
    """An AdamW model whose three replicas need that much memory each."""
    return paramserver.Spec({"w": (int(gigabytes * GB) // 20,)}, paramserver.adamw(0.1)).named(name)


def create(cluster, spec):
    cluster.sequence += 1
    assert cluster.apply(CommandEnvelope(CreateModel(spec), cluster.session, cluster.sequence, SECRET)).ok


def administration(cluster):
    return Administration(cluster.machine, cluster, cluster.mover(), b"c")


async def request(cluster, admin, wanted, healer=None):
    while True:
        try:
            return (await admin.execute(wanted, committer(cluster, healer or Mock())))[0]
        except Refusal as refusal:
            if refusal.reason is not Reason.NOT_READY:
                raise
            await asyncio.sleep(0.1)


def finish(cluster, *wanted, requests=200):
    """Run the requests concurrently until they are complete, or interrupt them after that many rounds."""

    async def repeat(admin, healer, change):
        for _ in range(requests):
            actions = await request(cluster, admin, change, healer)
            await asyncio.sleep(1)
            if actions.progress is None or actions.progress.settled:
                return True
        return False

    async def scenario():
        admin = administration(cluster)
        with leading(cluster, admin) as healer:
            finished.extend(await asyncio.gather(*(repeat(admin, healer, change) for change in wanted)))

    finished = []
    skipping.run(scenario())
    return all(finished)


def rejected(cluster, wanted):
    """Check that planning the request fails and changes nothing. Return the error message and hint."""
    before = cluster.placement
    with pytest.raises(Refusal) as caught:
        asyncio.run(administration(cluster).decide(wanted))
    assert cluster.placement == before
    return f"{caught.value.message} ({caught.value.hint})"
