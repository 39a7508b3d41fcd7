"""Archives the server and client sources of a release, for tests that run it together with the current version.

    python -m tools.old_release COMMIT      write tests/compat/release-COMMIT.tar.xz

This tool needs the commit in the Git history, but the tests need only the archive. The output is reproducible.
"""

from __future__ import annotations

import io
import subprocess
import sys
import tarfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PACKAGES = ("consensus", "paramserver", "worker")
EXCLUDED = (
    "consensus/simulation/",
    "paramserver/lab/",
    "worker/data/",
    "worker/jax.py",
    "worker/reference/",
    "worker/torch.py",
)
"""Large modules that neither a server nor a client imports."""


def main(commit: str) -> Path:
    archive = subprocess.run(["git", "archive", commit, *PACKAGES], cwd=ROOT, capture_output=True, check=True).stdout
    path = ROOT / "tests/compat" / f"release-{commit}.tar.xz"
    with tarfile.open(fileobj=io.BytesIO(archive)) as sources, tarfile.open(path, "w:xz", preset=9) as stored:
        for member in sources:
            if member.issym():
                stored.addfile(member)
            elif member.name.endswith(".py") and not member.name.startswith(EXCLUDED):
                stored.addfile(member, sources.extractfile(member))
    return path


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    print(main(sys.argv[1]))
