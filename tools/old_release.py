"""Stores what servers and clients of a release need of its sources, for tests that run them beside today's.

    python -m tools.old_release COMMIT      write tests/compat/release-COMMIT.tar.xz

Needs the commit in the history; the tests need only the archive. The same commit gives the same bytes. Must not know:
what the tests do with it.
"""

from __future__ import annotations

import io
import subprocess
import sys
import tarfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PACKAGES = ("consensus", "paramserver", "worker")
LEFT_OUT = (
    "consensus/simulation/",
    "paramserver/lab/",
    "worker/data/",
    "worker/jax.py",
    "worker/reference/",
    "worker/torch.py",
)
"""What neither a server nor a client imports, where it is large."""


def main(commit: str) -> Path:
    whole = subprocess.run(["git", "archive", commit, *PACKAGES], cwd=ROOT, capture_output=True, check=True).stdout
    path = ROOT / "tests/compat" / f"release-{commit}.tar.xz"
    with tarfile.open(fileobj=io.BytesIO(whole)) as sources, tarfile.open(path, "w:xz", preset=9) as stored:
        for member in sources:
            if member.issym():
                stored.addfile(member)
            elif member.name.endswith(".py") and not member.name.startswith(LEFT_OUT):
                stored.addfile(member, sources.extractfile(member))
    return path


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    print(main(sys.argv[1]))
