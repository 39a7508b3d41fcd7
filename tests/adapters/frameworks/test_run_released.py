"""Today's client resumes the stored jobs of earlier releases, and reaches the expected weights."""

import json

import pytest

import paramserver
from paramserver.lab.cluster import Cluster, ServerOptions
from tests.adapters.frameworks.grammar import stored_by_release
from tests.compat.archives import HERE, STORED_FLAGS, previous_release, unpack

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")

COMMITS = sorted({previous_release(), *(path.name[5:].removesuffix(".tar.xz") for path in HERE.glob("runs-*.tar.xz"))})


@pytest.mark.timeout(300)
@pytest.mark.parametrize("form", ["log", pytest.param("snapshots", marks=pytest.mark.long)])
@pytest.mark.parametrize("commit", COMMITS)
def test_runs_tracked_loaders_and_shared_tables_of_a_release_continue(commit, form, tmp_path, caplog):
    """PyTorch rounds differently on other processors. A wrong batch or random number exceeds the tolerance by far."""
    unpack(HERE / f"runs-{commit}.tar.xz", tmp_path)
    expected = json.loads((tmp_path / "expected.json").read_text())
    with Cluster(1, folder=tmp_path / form, options=ServerOptions(flags=STORED_FLAGS)) as cluster:
        # A job that started again from step 0 would reach the same weights.
        with paramserver.connect(cluster.endpoints, timeout=100) as client:
            for name in expected.keys() & stored_by_release.TRACKED.keys():
                assert client.model(name).pull().version == stored_by_release.TRACKED[name]
        found = stored_by_release.read(cluster.endpoints, expected)
    for name in expected.keys() & stored_by_release.RUNS.keys():
        assert f"{name!r} resumes at step {stored_by_release.RUNS[name].every}" in caplog.text
    assert found == {name: pytest.approx(weights, abs=1e-5) for name, weights in expected.items()}
