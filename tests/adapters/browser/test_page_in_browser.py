"""The monitoring page in a real browser, during real jobs. Run these tests with `make test-browser`."""

import math

import pytest

from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.server.observe.picture import RANKS_SHOWN
from tests.adapters.browser.chromium import Page
from tests.adapters.browser.jobs import jobs_on, page_of, training

MARKUP = "<img src=x>"


@pytest.fixture
def cluster():
    with Cluster(1, options=ServerOptions(metrics=True)) as started:
        yield started


def page_when(cluster, wanted):
    cluster.wait_for(lambda: any(map(wanted, jobs_on(cluster))) or None, "the job's figures")
    return Page(page_of(cluster))


@pytest.mark.parametrize("ranks", [2, 64])
def test_the_page_shows_the_straggler_the_parts_of_a_step_and_the_loss(cluster, ranks):
    slow = ranks - 1
    with training(cluster, "job", [0.01] * slow + [1.0], lambda step: {"loss": 1 / (1 + step)}):
        page = page_when(
            cluster, lambda job: job["bottleneck"]["rank"] == slow and job["times"] and any(job["scalars"])
        )
    assert f"{ranks} of {ranks}" in page.texts
    assert any(text.startswith(f"rank {slow} on ") and "computes slowly" in text for text in page.texts)
    assert {"computing", "sending", "waiting for other ranks", "committing", "receiving"} <= set(page.texts)
    assert "loss" in page.attributes("svg", "aria-label")
    _, *rows = page.rows_of("ranks")
    assert rows == ([None, "blamed"] if ranks == 2 else ["blamed"] + [None] * (RANKS_SHOWN - 1))
    assert any(text.startswith(f"the worst {RANKS_SHOWN} of 64 ranks") for text in page.texts) == (ranks == 64)
    assert any(text.startswith("job: rank") and "joined" in text for text in page.texts)


def test_names_stay_text_and_a_diverged_loss_leaves_the_page_intact(cluster):
    with training(cluster, "job", [0.01], lambda step: {MARKUP: 1.0, "loss": math.nan if step else 1.0}):
        page = page_when(cluster, lambda job: any(one["value"] == "NaN" for one in job["scalars"]))
    assert {MARKUP, "NaN", "Node 1"} <= set(page.texts)
    assert not page.attributes("img", "src")
    assert not any("NaN" in path for path in page.attributes("path", "d"))
