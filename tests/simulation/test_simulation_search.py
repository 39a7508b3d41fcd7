"""Each commit runs seeds of every kind that no earlier commit has run. A failure is replayed on the parent."""

import json
import shlex

import pytest

from paramserver.cli import main
from paramserver.lab.simulation import campaign
from tests.lint import repositories
from tests.mutations import catalogue
from tests.simulation import parent, search

TREE = search.committed_tree()
NEW_SEEDS = [(kind, seed) for kind in search.SEEDS_PER_KIND for seed in search.new_seeds(kind, TREE)]


@pytest.mark.timeout(900)  # Shrinking repeats the seed many times.
@pytest.mark.parametrize(("kind", "seed"), NEW_SEEDS)
def test_a_new_seed_passes(kind, seed):
    if explanation := search.explain_failure(kind, seed):
        pytest.fail(explanation, pytrace=False)


def test_each_kind_either_gets_new_seeds_or_is_on_trial():
    assert sorted([*search.SEEDS_PER_KIND, *search.ON_TRIAL]) == sorted(campaign.KINDS)


def test_other_files_give_other_seeds():
    for kind in search.SEEDS_PER_KIND:
        assert search.new_seeds(kind, "one") == search.new_seeds(kind, "one")
        assert set(search.new_seeds(kind, "one")).isdisjoint(search.new_seeds(kind, "other"))


def test_a_failure_shows_the_shrunk_case_and_a_command_that_repeats_it(monkeypatch, capsys):
    catalogue.find("init_awaits_no_leader").install(monkeypatch)
    explanation = next(filter(None, (search.explain_failure(campaign.STORIES, seed) for seed in range(20))))
    assert "cluster init succeeded" in explanation
    assert "the parent commit" in explanation
    words = shlex.split(explanation.rpartition("run: paramserver ")[2])

    def replayed_trace(words):
        assert main(words) == 1
        return json.loads(capsys.readouterr().out.splitlines()[-1])["trace_hash"]

    assert replayed_trace(words) in explanation
    assert replayed_trace([word for word in words if word != "--shrink"]) not in explanation


def test_the_verdict_is_that_of_the_commit_before_the_latest_change(tmp_path):
    """The package is a mock of `sim replay`, whose seeds pass or fail depending on the commit."""
    main = "paramserver/__main__.py"
    fails = f"print({json.dumps({'failure': 'two leaders'})!r}); raise SystemExit(1)"

    def verdict():
        return parent.verdict(search.replay_words(campaign.LEDGER, 1), tmp_path)

    repositories.commit(tmp_path, {"paramserver/__init__.py": "", main: "raise SystemExit('unknown kind')"})
    assert "Git does not have that commit" in verdict()
    repositories.commit(tmp_path, {main: ""})
    assert "cannot run the seed: unknown kind" in verdict()
    repositories.commit(tmp_path, {main: fails})
    assert "this change causes the failure" in verdict()
    repositories.write(tmp_path, {main: "# An uncommitted change."})
    assert "older than this change: two leaders" in verdict()


def test_a_test_with_a_new_seed_is_replayed_with_that_seed(tmp_path):
    """The repository has one test, which fails for the seed 7."""
    test = f"import os\ndef test_seed(): assert os.environ[{parent.SEEDS_VARIABLE!r}] != '7'\n"
    repositories.commit(tmp_path, {"test_one.py": test})
    repositories.commit(tmp_path, {"test_one.py": ""})
    assert "this change causes the failure" in parent.verdict_of_test("test_one.py", 6, tmp_path)
    assert "older than this change: FAILED test_one.py::test_seed" in parent.verdict_of_test("test_one.py", 7, tmp_path)
