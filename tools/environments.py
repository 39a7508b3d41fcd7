"""Install and lock the development environments. The Makefile runs this script, which needs no dependencies.

    python tools/environments.py install GROUP DIRECTORY
    python tools/environments.py lock [--upgrade]

Each environment is a dependency group of pyproject.toml. The groups conflict, so the lock file has a list of versions
for each. pip receives that list as constraints, which leaves the choice of package index and PyTorch build to the user.

The lock file has no URLs or hashes, so it does not verify a package's contents. `uv.lock` and `pylock.toml` would name
a package host, and tie every checkout to it.
"""

from __future__ import annotations

import argparse
import fcntl
import json
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PROJECT, LOCK = ROOT / "pyproject.toml", ROOT / "environments.lock"
GROUPS = tomllib.loads(PROJECT.read_text())["dependency-groups"]
ENVIRONMENTS = [name for name in GROUPS if not name.startswith("with-") and not name.endswith("-no-deps")]
OF_A_TORCH_BUILD = ("cuda-", "nvidia-", "triton")
"""Each build of PyTorch requires other versions of these packages, so its environments do not lock them."""
FROM_CONDA = {
    # Only a CPU build of PyTorch can simulate a GPU. This is conda-forge's newest for this Python, and PyPI has none.
    "cuda": ("python=3.14", "pip", "pytorch-cpu=2.10", "libblas=*=*openblas"),
    "newest-python": ("python=3.15", "pip"),
}
"""The environments that have a Python of their own."""


def requirements(group: str) -> list[str]:
    """Return the requirements of a group and of the groups that it includes."""
    nested = ([one] if isinstance(one, str) else requirements(one["include-group"]) for one in GROUPS.get(group, ()))
    return [requirement for part in nested for requirement in part]


def locked() -> dict[str, list[str]]:
    return tomllib.loads(LOCK.read_text())


def _pip_requirements(group: str) -> str:
    return "\n".join(one.replace("paramserver", "-e .") for one in requirements(group))


def _create(group: str, directory: Path) -> None:
    if group not in FROM_CONDA:
        subprocess.run([sys.executable, "-m", "venv", directory], check=True)
    elif conda := next(filter(None, map(shutil.which, ("micromamba", "mamba", "conda"))), None):
        command = [conda, "create", "-qy", "-p", directory, "--override-channels", "-c", "conda-forge"]
        subprocess.run([*command, *FROM_CONDA[group]], check=True)
    else:
        sys.exit(f"the environment {group} comes from conda-forge; install micromamba, mamba or conda")


def install(group: str, directory: Path) -> None:
    """Create or update an environment. Of two concurrent calls, the second waits and then finds nothing to do."""
    stamp, wanted, versions = (directory / name for name in (".installed", "requirements.txt", "constraints.txt"))
    with directory.with_name(f".venv-{group}.lock").open("w") as mutex:
        fcntl.flock(mutex, fcntl.LOCK_EX)
        if stamp.exists() and all(one.stat().st_mtime <= stamp.stat().st_mtime for one in (PROJECT, LOCK)):
            return
        if not (directory / "bin/pip").exists():
            _create(group, directory)
        print(f"installing into {directory.name} ...", flush=True)
        wanted.write_text(_pip_requirements(group))
        versions.write_text("\n".join(locked()[group]))
        # Without --no-compile, pip spends half of its time on modules that are never imported.
        pip = [directory / "bin/python", "-m", "pip", "install", "-q", "--disable-pip-version-check", "--no-compile"]
        subprocess.run([*pip, "-r", wanted, "-c", versions], check=True, cwd=ROOT)
        if unresolved := requirements(f"{group}-no-deps"):
            subprocess.run([*pip, "--no-deps", *unresolved], check=True)
        wanted.replace(stamp)  # The stamp has the start time, so an edit during the installation counts as newer.


def lock(*, upgrade: bool) -> None:
    """Resolve each group for every supported Python. Locked versions are kept where possible, unless `upgrade`."""
    previous = {} if upgrade else locked()
    command = [sys.executable, "-m", "uv", "pip", "compile", "-", "--quiet", "--universal", "--python-version", "3.14"]
    command += ["--no-header", "--no-annotate", "--no-emit-package", "paramserver"]
    text = "# The versions in each development environment. Generated from pyproject.toml by `make lock`.\n"
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory, "versions.txt")
        for group in ENVIRONMENTS:
            output.write_text("\n".join(previous.get(group, ())))
            subprocess.run([*command, "-o", output], input=_pip_requirements(group), text=True, check=True, cwd=ROOT)
            pins = [line for line in output.read_text().splitlines() if line[:1].isalnum()]
            if any(one.startswith("torch==") for one in pins):
                pins = [one for one in pins if not one.startswith(OF_A_TORCH_BUILD)]
            text += f"\n{group} = {json.dumps(pins, indent=4)}\n"
    LOCK.write_text(text)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    installer = commands.add_parser("install")
    installer.add_argument("group", choices=ENVIRONMENTS)
    installer.add_argument("directory", type=Path)
    commands.add_parser("lock").add_argument("--upgrade", action="store_true")
    arguments = parser.parse_args()
    try:
        if arguments.command == "install":
            install(arguments.group, arguments.directory.absolute())
        else:
            lock(upgrade=arguments.upgrade)
    except subprocess.CalledProcessError:
        sys.exit(f"{arguments.command} failed; see above. After a change to a dependency, run `make lock` first.")


if __name__ == "__main__":
    main()
