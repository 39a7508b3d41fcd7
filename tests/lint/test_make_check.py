"""`make check` selects and runs the tests and mutations of the changed files, in a small repository."""

from pathlib import Path

import pytest

from tests.lint.repositories import commit, enter, git, write
from tools import changes, check

FILES = {
    ".gitignore": "__pycache__/\n.pytest_cache/\nignored\n",
    "Makefile": "lint:\n\t@test ! -e ignored\ntest-jax:\n\t@echo jax got $(ARGS)\n",
    "pytest.ini": "[pytest]\npythonpath = .\nmarkers = long\n",
    "guide.md": "",
    "tests/lists.txt": "tests/docs\n",
    "tests/docs/test_list.py": "import os\ndef test_it():\n    assert 'unlisted.py' not in os.listdir('worker')\n",
    "worker/inner.py": "",
    "worker/outer.py": "from paramserver.worker import (\n    inner,\n)\n",
    "worker/lever.py": "",
    "worker/unused.py": "",
    "worker/remote.py": "",
    "worker/adapters/bridge.py": "",
    "tools/sum.py": "VALUE = 1\n",
    "tests/helper.py": "import paramserver.worker.outer\n",
    "tests/unit/test_a.py": "from paramserver.worker.outer import name\n",
    "tests/unit/test_b.py": "from tests.helper import name\nSCRIPT = 'script.sh'\n",
    "tests/unit/test_levers.py": "",
    "tests/cases/test_c.py": "VALUE = 1\ndef test_it():\n    assert open('tools/sum.py').read() == 'VALUE = 1\\n'\n",
    "tests/cases/conftest.py": "",
    "tests/cases/data.txt": "",
    "tools/script.sh": "",
    "tests/adapters/jax/test_d.py": "from paramserver.worker import outer\nimport paramserver.worker.adapters.bridge\n",
    "tests/adapters/llm/test_e.py": "import paramserver.worker.remote\n",
    "tests/mutations/mutation_bug.py": "from paramserver.worker import lever\nBY = ['tests/unit/test_a.py::test_it']\n",
}
A, B, C = "tests/unit/test_a.py", "tests/unit/test_b.py", "tests/cases/test_c.py"
JAX, BUG = "tests/adapters/jax/test_d.py", "tests/mutations/mutation_bug.py"


@pytest.fixture
def root(tmp_path, monkeypatch):
    enter(tmp_path, monkeypatch)
    commit(tmp_path, FILES)
    return tmp_path


def test_each_kind_of_file_selects_its_tests_and_mutations(root):
    expected = {
        "worker/outer.py": {A, B},
        "worker/inner.py": {A, B},
        "worker/lever.py": {"tests/unit/test_levers.py", BUG},
        "worker/adapters/bridge.py": {JAX},
        "tests/helper.py": {B},
        "tools/script.sh": {B},
        "tests/cases/conftest.py": {C},
        "tests/cases/data.txt": {C},
        "guide.md": set(),
        "tests/unit/test_deleted.py": set(),
        A: {A, BUG},
        BUG: {BUG},
    }
    plans = {path: check.select(root, [path], everything=False) for path in expected}
    assert {path: plan.tests | plan.mutations for path, plan in plans.items()} == expected
    assert not any(plan.unchecked for plan in plans.values())


def test_the_users_of_a_deleted_module_run(root):
    git(root, "mv", "worker/outer.py", "worker/renamed.py")
    assert check.select(root, changes.changed(root, "HEAD"), everything=False).tests == {A, B}


def test_a_widely_used_file_runs_its_closest_tests_and_reports_the_others(root, capsys):
    names = [f"tests/unit/test_{name}.py" for name in ("f", "g", "h", "i", "j", "worker_z")]
    commit(root, dict.fromkeys(names, FILES[A]))
    assert check.select(root, ["worker/outer.py"], everything=False).tests == {A, B, *names[:3], names[-1]}
    assert "not run: 3 more test files" in capsys.readouterr().out
    assert check.select(root, ["worker/outer.py"], everything=True).tests == {A, B, JAX, *names}


def test_changes_include_commits_edits_and_untracked_files_but_not_the_upstream_branch(root):
    git(root, "switch", "--create", "topic", "--track", "main")
    commit(root, {"committed": ""})
    git(root, "switch", "main")
    commit(root, {"upstream": ""})
    git(root, "switch", "topic")
    write(root, {"guide.md": "edited", "new file": "", "ignored": ""})
    assert changes.changed(root, check.base_of(root, None)) == ["committed", "guide.md", "new file"]
    assert changes.changed(root, check.base_of(root, "HEAD")) == ["guide.md", "new file"]
    with pytest.raises(SystemExit, match="no common commit with typo"):
        check.base_of(root, "typo")


def test_files_without_tests_are_reported_in_the_summary(root, capfd):
    write(root, {"worker/unused.py": "#", "worker/remote.py": "#"})
    assert check.main([]) == 0
    summary = capfd.readouterr().out.partition("=== Summary")[2]
    assert "NOT CHECKED      worker/unused.py: no test uses it" in summary
    assert "NOT CHECKED      worker/remote.py: run make test-llm" in summary


def test_the_lists_are_checked_for_a_file_that_no_test_uses(root, capfd):
    write(root, {"worker/unlisted.py": ""})
    assert check.main([]) == 1
    assert "lists            FAILED" in capfd.readouterr().out


def test_each_listed_test_exists():
    project = Path(check.__file__).parents[1]
    for test in (project / check.LISTS).read_text().split():
        path, _, name = test.partition("::")
        assert (project / path).exists()
        assert not name or f"def {name}(" in (project / path).read_text()


def test_a_failed_step_fails_the_check_but_stops_no_other(root, capfd):
    write(root, {"ignored": "", "tools/sum.py": "VALUE = 2\n", "worker/adapters/bridge.py": "#"})
    assert check.main([]) == 1
    output, _, summary = capfd.readouterr().out.partition("=== Summary")
    assert summary.split() == ["lint", "FAILED", "lists", "passed", "tests", "FAILED", "test-jax", "passed"]
    assert "1 failed" in output
    assert f"jax got {JAX}" in output


def test_only_mutations_of_frameworks_install_their_environments(root):
    plan = check.Plan(mutations={BUG})
    assert check.commands(root, plan)["mutations"][-2:] == ["tests.mutations.runner", "bug"]
    write(root, {BUG: f"BY = ['{JAX}::test_it']\n"})
    assert check.commands(root, plan)["mutations"][-2:] == ["mutants", "ARGS=bug"]
