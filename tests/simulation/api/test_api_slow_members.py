"""By default, a round waits for the members that are alive, and for no others (E12 live-members)."""

import random

import numpy as np
import pytest

import paramserver
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.server.catalogue.rounds.readiness import LIVE_WAIT_MS
from paramserver.server.defaults import LEASE_MS

ZEROS = {"w": np.zeros(3, np.float32)}


def member(client, grace=None):
    model = client.model("m", optimizer=paramserver.sgd(1.0), mode=paramserver.rounds(grace=grace), initial=ZEROS)
    model.join()
    return model


def train(model, rounds, seconds):
    """Return whether each contribution counted. `seconds()` is the duration of the next local steps."""
    counted = []
    for _ in model.rounds(rounds):
        sleep(seconds())
        counted.append(model.contribute(ZEROS).result().counted)
    model.leave()
    return counted


@pytest.mark.parametrize("seed", range(5))
def test_every_round_counts_every_live_member(cluster, seed):
    """The run is new, or was stored with the grace period that was the default up to 0.12.0."""
    source = random.Random(seed)
    if seed % 2:
        member(cluster.connect(), grace=1).close()
    models = [member(cluster.connect()) for _ in range(source.randint(2, 3))]
    results = cluster.together(lambda model: train(model, 3, lambda: source.uniform(0.1, 12)), models)
    assert results == [[True] * 3] * len(models)


def test_the_limit_grows_with_the_slowest_member_and_outlasts_the_default_timeout(cluster):
    """The slow member misses the first limit. After it has reported its pace, the next round waits for it."""
    fast, slow = member(cluster.connect()), member(cluster.connect())
    slowly = cluster.start_thread(lambda: [(sleep(45), slow.contribute(ZEROS).result().counted)[1] for _ in range(2)])
    while not slowly.done():
        sleep(3)
        assert fast.contribute(ZEROS).result().counted
        if fast.round > 2 and slow.round == fast.round:
            break
    assert slowly.result() == [False, True]


def test_an_explicit_grace_period_does_not_wait_for_a_live_member(cluster):
    fast, _idle = member(cluster.connect(), grace=1), member(cluster.connect())
    assert list(fast.contribute(ZEROS, timeout=2).result().members) == [fast.rank]


def test_a_dead_member_delays_a_round_only_until_its_lease_ends(cluster):
    alive, doomed = member(cluster.connect()), cluster.connect()
    member(doomed)
    doomed.kill()
    assert alive.contribute(ZEROS, timeout=LEASE_MS / 1000 + 2).result().counted


def test_a_member_that_hangs_with_a_live_lease_delays_only_one_round(cluster):
    working, _hanging = member(cluster.connect()), member(cluster.connect())
    assert working.contribute(ZEROS, timeout=LIVE_WAIT_MS / 1000 + 2).result().counted
    assert working.contribute(ZEROS, timeout=1).result().counted


@pytest.mark.parametrize("pause_s", [4, 60])
def test_a_member_that_pauses_on_the_roster_stays_on_it_while_its_lease_lasts(cluster, pause_s):
    pausing = cluster.connect()
    first, second = member(pausing), member(cluster.connect())
    first.contribute(ZEROS)
    sleep(0.1)
    pausing.freeze()
    cluster.start_thread(lambda: (sleep(pause_s), pausing.thaw()))
    members = second.contribute(ZEROS, timeout=LEASE_MS / 1000 + 2).result().members
    assert len(members) == (2 if pause_s < LEASE_MS / 1000 else 1)
