"""The servers describe a job: its ranks, the parts of its steps, its bottleneck and its scalars (I15, I16)."""

import math
from contextlib import closing

import numpy as np
import pytest

import paramserver
from paramserver.errors import InvalidArgument
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.server.observe.job_board import CURVES_MAX
from paramserver.server.observe.jobs import jobs_of
from paramserver.server.observe.node_status import read_node
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job_reports import POINTS_MAX, SCALARS_MAX
from tests.simulation.api.cluster import SimulatedCluster

ONES = {"w": np.ones(4, np.float32)}
MANY_BLOCKS = {"w": np.ones(60 * 1024, np.float32)}


def opened(cluster, ranks, initial=ONES, **options):
    options |= {"optimizer": paramserver.sgd(0.1), "ranks": ranks, "initial": initial}
    return [cluster.connect().model("job", rank=rank, **options) for rank in range(ranks)]


def jobs_on(cluster, ranks=16):
    request = pb.StatusRequest(jobs=pb.JobsRequest(ranks=ranks, curves=True))
    servers = cluster._world.servers().values()
    return jobs_of([read_node(server.parts.admin.status_now(request)) for server in servers])


def job_of(cluster, ranks=16):
    (job,) = jobs_on(cluster, ranks)
    return job


def train(cluster, models, steps, seconds, gradient=ONES):
    def work(model):
        for _ in range(steps):
            sleep(seconds[model.rank])
            model.push_pull(gradient).result()

    cluster.together(work, models)


def test_the_parts_add_up_and_the_verdict_follows_the_slow_rank(cluster):
    models = opened(cluster, 3)
    train(cluster, models, 12, [0.2, 0.2, 1.0])
    quick, slow = models[0].step_times, models[2].step_times
    assert (quick.computing, quick.waiting, quick.step) == pytest.approx((0.2, 0.8, 1.0), abs=0.02)
    assert (slow.computing, slow.waiting, slow.step) == pytest.approx((1.0, 0.0, 1.0), abs=0.02)
    assert quick.committing > 0
    assert quick.sending > 0
    job = job_of(cluster, ranks=1)
    assert (job.bottleneck.kind, job.bottleneck.rank, job.workers) == ("rank", 2, 3)
    assert [(row.rank, row.waited_s) for row in job.ranks] == [(2, pytest.approx(0.8, abs=0.02))]
    assert job.steps_per_s == pytest.approx(1.0, abs=0.02)
    assert job.ranks[0].device == "cpu"

    train(cluster, models, 20, [1.0, 0.2, 0.2])
    assert job_of(cluster).bottleneck.rank == 0
    train(cluster, models, 20, [1.0, 1.0, 1.0])
    assert job_of(cluster).bottleneck.kind == "balanced"


@pytest.mark.parametrize(
    ("initial", "options"),
    [
        (ONES, {"max_grad_norm": 1.0}),
        (MANY_BLOCKS, {"block_bytes": 4096}),
        (MANY_BLOCKS, {"block_bytes": 4096, "max_grad_norm": 1.0}),
        (ONES, {"mode": paramserver.ssp(1)}),
    ],
    ids=["clipping", "blocks", "clipped blocks", "ssp"],
)
def test_the_wait_for_a_slow_rank_never_counts_as_network_time(cluster, initial, options):
    models = opened(cluster, 2, initial, **options)
    train(cluster, models, 22, [0.2, 1.0], initial)
    assert models[0].step_times.waiting == pytest.approx(0.8, abs=0.05)
    assert (job_of(cluster).bottleneck.kind, job_of(cluster).bottleneck.rank) == ("rank", 1)


def test_a_rank_that_arrives_late_at_a_gather_is_named(cluster):
    def work(model):
        for step in range(10):
            sleep(0.2 if model.rank else 1.0)
            model.gather(0, step=step)
            model.push_pull(ONES).result()

    cluster.together(work, opened(cluster, 2))
    assert job_of(cluster).bottleneck.rank == 0


def test_a_slow_asynchronous_rank_is_named_although_no_rank_waits(cluster):
    def work(model):
        for _ in range(8 if model.rank else 32):
            sleep(1.0 if model.rank else 0.25)
            model.push_pull(ONES).result()

    models = opened(cluster, 2, mode=paramserver.asp())
    cluster.together(work, models)
    job = job_of(cluster)
    assert (job.bottleneck.kind, job.bottleneck.rank) == ("rank", 1)
    assert [row.waited_s for row in job.ranks] == [0, 0]
    assert models[0].step_times.committing > 0


def test_a_stuck_step_names_the_rank_as_it_computes_dies_and_returns(cluster):
    models = opened(cluster, 2)
    train(cluster, models, 6, [0.5, 0.5])
    stuck = models[0].push_pull(ONES, timeout=100)
    sleep(9)
    verdict = job_of(cluster).bottleneck
    assert (verdict.stuck, verdict.rank) == (True, 1)
    assert "step 6 has waited" in verdict.text
    assert "is still computing" in verdict.text

    cluster._clients[1].kill()
    sleep(7)
    assert "has stopped responding" in job_of(cluster).bottleneck.text
    sleep(5)
    assert "has died" in job_of(cluster).bottleneck.text

    again = cluster.connect().model("job", rank=1)
    again.push_pull(ONES).result()
    stuck.result()
    job = job_of(cluster)
    assert {row.rank: row.restarts for row in job.ranks} == {0: 0, 1: 1}
    again.close()
    assert [event.text for event in reversed(job_of(cluster).events)] == [
        "ranks 0-1 joined",
        "rank 1 died or lost contact: the lease expired",
        "rank 1 returned",
        "rank 1 left",
    ]


def test_scalars_are_averaged_over_the_ranks_and_their_curve_covers_the_run(cluster):
    """The run has more steps than a curve has points. A NaN does not reach the curve."""
    steps = POINTS_MAX + 44

    def work(model):
        for step in range(steps):
            sleep(0.02)
            loss = math.nan if step == 7 else np.float32(step + 10 * model.rank)
            model.push_pull(ONES, scalars={"loss": loss, "<b>": np.array([model.rank])}).result()
        model.close()

    cluster.together(work, opened(cluster, 2))
    loss, text = job_of(cluster).scalars
    assert (loss.name, loss.step, loss.value, text.name, text.value) == ("loss", steps - 1, steps + 4, "<b>", 0.5)
    assert loss.curve == tuple((step, 11.0 if step == 7 else step + 4.5) for step in range(1, steps, 2))


@pytest.mark.parametrize(
    "scalars",
    [[1.0], {"a": "1"}, {"a": np.ones(2)}, {"a": 1j}, {"": 1}, {"a\n": 1}, {3: 1}, {"a" * 65: 1}],
    ids=["list", "text", "array", "complex", "empty name", "line break", "number as name", "long name"],
)
def test_invalid_scalars_are_rejected_before_the_push(cluster, scalars):
    (model,) = opened(cluster, 1)
    with pytest.raises(InvalidArgument, match="scalar"):
        model.push_pull(ONES, scalars=scalars)
    assert model.push(ONES, scalars={"a": 1}).result().step == 0


def test_the_number_of_names_is_limited_for_a_rank_and_for_the_model(cluster):
    models = opened(cluster, 2)
    for push in [one.push(ONES, scalars={f"{one.rank}/{at}": at for at in range(SCALARS_MAX)}) for one in models]:
        push.result()
    with pytest.raises(InvalidArgument, match=f"the limit is {SCALARS_MAX}"):
        models[0].push(ONES, scalars={"another": 1.0})
    sleep(5)
    assert len(job_of(cluster).scalars) == SCALARS_MAX


class TestThreeServers:
    @pytest.fixture
    def cluster(self):
        with closing(SimulatedCluster(nodes=3, groups=1)) as simulated:
            simulated.run(simulated.start)
            yield simulated

    def test_the_scalars_of_a_finished_job_survive_the_loss_of_the_leader(self, cluster):
        (model,) = opened(cluster, 1)
        for step in range(5):
            model.push(ONES, scalars={"loss": 5.0 - step}).result()
        model.close()
        before = job_of(cluster).scalars
        assert [len(one.curve) for one in before] == [5]
        with cluster.cut_off([cluster._fleet.leader(0)]):
            sleep(3)
            assert job_of(cluster).scalars == before


def test_newer_jobs_without_scalars_leave_a_job_its_curve(cluster):
    client, options = cluster.connect(), {"optimizer": paramserver.sgd(0.1), "rank": 0, "ranks": 1, "initial": ONES}
    for number in range(CURVES_MAX + 1):
        with client.model(f"job-{number}", **options) as model:
            model.push_pull(ONES, scalars=None if number else {"loss": 2.0}).result()
    (scalar,) = [scalar for job in jobs_on(cluster) for scalar in job.scalars]
    assert scalar.curve == ((0, 2.0),)


def test_an_asynchronous_job_is_at_the_step_of_the_rank_that_still_trains(cluster):
    quick, slow = opened(cluster, 2, mode=paramserver.asp())
    train(cluster, [quick], 9, [0.1, 0.1])
    quick.close()
    train(cluster, [slow], 4, [0.1, 0.1])
    sleep(5)
    assert job_of(cluster).step == 4
    slow.close()
    assert job_of(cluster).step == 9
