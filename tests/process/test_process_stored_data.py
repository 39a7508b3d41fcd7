"""The data directories of every release open with the values that this release itself read from them."""

import json

import pytest

from paramserver.lab.cluster import Cluster, ServerOptions
from tests.compat import workload
from tests.compat.archives import HERE, STORED_FLAGS, releases, unpack

FIRST_TABLE_RULES = "652e0370"


def differences(expected, found, path=()):
    """Yield the path of each value that differs. Today's checkpoints may have more keys."""
    if isinstance(expected, dict) and isinstance(found, dict):
        for key, value in expected.items():
            yield from differences(value, found.get(key, "missing"), (*path, key))
    elif isinstance(expected, list) and isinstance(found, list) and len(expected) == len(found):
        for at, pair in enumerate(zip(expected, found, strict=True) if expected != found else ()):
            yield from differences(*pair, (*path, at))
    elif expected != found:
        yield path, expected, found


def keep_only_live_rows(state):
    """Today's rules count expiry and admission differently, so compare only the rows that the first rules keep."""
    checkpoint = state["checkpoint"]
    keys = checkpoint.pop("tables/ids/keys")
    for column in ("weights", "optimizer/square_sum", "optimizer/linear"):
        checkpoint[f"tables/ids/{column}"] = dict(zip(keys, checkpoint[f"tables/ids/{column}"], strict=True))
    del state["rows"], checkpoint["tables/ids/last_step"], checkpoint["tables/ids/admission_counts"]


def assert_opens(commit, form, directory):
    unpack(HERE / f"data-{commit}.tar.xz", directory)
    expected = json.loads((directory / "expected.json").read_text())
    with Cluster(1, folder=directory / form, options=ServerOptions(flags=STORED_FLAGS)) as cluster:
        found = workload.read(cluster.endpoints)
    assert found.keys() == expected.keys()
    if commit == FIRST_TABLE_RULES:
        for models in (expected, found):
            keep_only_live_rows(models["rules"]["after a step"])
    assert list(differences(expected, found))[:10] == []


@pytest.mark.parametrize("commit", releases())
def test_the_log_of_a_release_is_replayed_and_training_continues_bit_identically(commit, tmp_path):
    assert_opens(commit, "log", tmp_path)


@pytest.mark.rotating(3)
@pytest.mark.parametrize("commit", releases())
def test_the_snapshots_of_a_release_are_restored_and_training_continues_bit_identically(commit, tmp_path):
    assert_opens(commit, "snapshots", tmp_path)
