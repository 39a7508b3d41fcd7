"""With its default options, DiLoCo waits for a slower worker (E12 live-members)."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor, wait

import torch

import paramserver
from paramserver.torch import DiLoCo
from tests.adapters.torch.ranks import Net, loss_of


def step(net, inner, rank):
    loss_of(net, 0, rank).backward()
    inner.step()


def test_a_round_waits_for_a_slower_worker_by_default(servers):
    """The slower worker takes its step once the other has waited for two responses, which is longer than 1 s."""
    nets, options = [Net(), Net()], {"servers": servers, "name": "slower", "sync_every": 1, "timeout": 60}
    inners = [torch.optim.SGD(net.parameters(), lr=0.05) for net in nets]
    with (
        ThreadPoolExecutor(1) as pool,
        DiLoCo(nets[0], inners[0], **options) as ahead,
        DiLoCo(nets[1], inners[1], **options),
    ):
        stepped = pool.submit(step, nets[0], inners[0], 0)
        while ahead._run._fragments[0].live_waits() < 2 and not stepped.done():
            wait([stepped], timeout=0.01)
        step(nets[1], inners[1], 1)
        stepped.result()
    with paramserver.connect(servers) as client:
        assert [len(one.members) for one in client.rounds("slower")] == [2]
