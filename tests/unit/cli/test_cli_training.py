"""Tests how `status` and `model show` present a job."""

import json
import math
from dataclasses import replace

from paramserver.cli.cluster import status
from paramserver.cli.models import training
from paramserver.server.observe.job_status import RankRow, Scalar
from paramserver.server.observe.jobs import jobs_of
from tests.unit.cli.job_helpers import job_with_straggler
from tests.unit.cli.status_helpers import healthy_nodes


def cluster(*jobs):
    leader, *others = healthy_nodes()
    return [replace(leader, jobs=jobs, gauges={"push_streams": 3}), *others]


def shown(job):
    return [" ".join(line.split()) for line in training.lines(jobs_of(cluster(job))[0])]


def test_status_begins_with_the_job_and_its_bottleneck():
    lines = status.lines(cluster(job_with_straggler()))
    assert lines[0] == "job digits: step 7, 10.0 steps/s, 3 of 3 workers, loss 0.25, accuracy 0.9"
    assert lines[1].startswith("  rank 2 on h2 computes slowly")
    assert lines[3].startswith("health ")
    assert "no server is saturated" not in "\n".join(lines)


def test_only_the_flag_shows_every_job_and_column():
    nodes = cluster(*(job_with_straggler(model=number) for number in range(7)))
    short, full = ("\n".join(status.lines(nodes, details=details)) for details in (False, True))
    assert (short.count("job digits"), full.count("job digits")) == (5, 7)
    assert "and 2 more" in short
    for column in status.DETAILS:
        assert (column in short.split(), column in full.split()) == (False, True)


def test_model_show_has_the_parts_of_a_step_a_row_per_rank_and_the_events():
    lines = shown(job_with_straggler())
    assert "time 100 ms 20 ms 2.0 ms 70 ms 6.0 ms 2.0 ms" in lines
    assert "share 100% 20% 2% 70% 6% 2%" in lines
    assert [line for line in lines if "cuda:0" in line] == [
        "0 exchanging h0 cuda:0 7 500 ms ago 0 -",
        "1 exchanging h1 cuda:0 7 500 ms ago 0 -",
        "2 computing h2 cuda:0 7 500 ms ago 2 70 ms/step (70%)",
    ]
    assert "3.0 s ago rank 1 died" in lines


def test_a_thousand_ranks_become_the_worst_ones_and_a_summary():
    lines = shown(job_with_straggler(1000))
    rows = [line for line in lines if "cuda:0" in line]
    assert (len(rows), rows[0].split()[0]) == (training.RANKS_SHOWN, "999")
    assert any(line.startswith("the worst 16 of 1000 ranks") for line in lines)


def test_unused_ranks_appear_only_if_the_job_needs_them():
    job = job_with_straggler()
    job = replace(job, ranks=(*job.ranks, RankRow(rank=3, state="absent")), rank_count=4)
    assert "3 absent - - - - 0 -" in shown(job)
    assert "absent" not in "".join(shown(replace(job, mode="elastic")))


def test_names_cannot_control_the_terminal():
    text, job = "a\x1b[2J\nb", job_with_straggler()
    ranks = tuple(replace(row, host=text, device=text) for row in job.ranks)
    job = replace(job, name=text, ranks=ranks, scalars=(Scalar(text, 7, 1.0),))
    lines = [*training.lines(jobs_of(cluster(job))[0]), *status.lines(cluster(job))]
    assert all(line.isprintable() for line in lines)
    assert "a\\x1b[2J\\x0ab 1" in lines[0]


def test_a_diverged_loss_is_valid_json():
    job = job_with_straggler(scalars=(Scalar("loss", 2, math.nan, ((0, 1.0), (1, math.inf), (2, math.nan))),))
    (fields,) = json.loads(json.dumps(status.as_json(cluster(job)), allow_nan=False))["jobs"]
    assert fields["scalars"] == [
        {"name": "loss", "step": 2, "value": "NaN", "curve": [[0, 1.0], [1, "Infinity"], [2, "NaN"]]}
    ]
    assert (fields["bottleneck"]["rank"], fields["ranks"][0]["host"]) == (2, "h2")
    assert "loss nan" in status.lines(cluster(job))[0]
