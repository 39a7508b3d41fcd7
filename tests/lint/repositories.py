"""Creates small Git repositories for the tests of the development tools."""

import os
import subprocess


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def git(root, *words):
    identity = ["-c", "user.name=test", "-c", "user.email=test@localhost"]
    environment = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
    subprocess.run(["git", *identity, *words], cwd=root, env=environment, check=True, capture_output=True)


def commit(root, files):
    """Write and commit the files. The first call creates the repository, with the branch main."""
    write(root, files)
    git(root, "init", "--initial-branch=main")
    git(root, "add", "--all")
    git(root, "commit", "--allow-empty", "--message=change")


def enter(root, monkeypatch):
    """Work in `root`, without the variables of the make, pytest and Git that have started this test."""
    monkeypatch.chdir(root)
    for name in [name for name in os.environ if name.startswith(("MAKE", "MFLAGS", "PYTEST_ADDOPTS", "GIT_", "ARGS"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
