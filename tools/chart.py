"""Renders the Helm chart as plain manifests in deploy/kubernetes.yaml, for tests and for users without Helm.

python -m tools.chart write      render the manifests (needs helm)
python -m tools.chart check      exit with 1 if the manifests are out of date
"""

from __future__ import annotations

import hashlib
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
CHART = ROOT / "deploy" / "helm" / "paramserver"
RENDERED = ROOT / "deploy" / "kubernetes.yaml"
HEAD = """\
# Three servers, two workers and a nightly backup. Create the secrets first (docs/operate/deploy.md).
#   kubectl apply -f deploy/kubernetes.yaml
#   kubectl delete -f deploy/kubernetes.yaml -l app.kubernetes.io/instance=paramserver
# Without -l, `kubectl delete` also deletes the backups.
# Generated from deploy/helm by `python -m tools.chart write`; make changes there.
# chart: """


def digest() -> str:
    """Return the SHA-256 digest of all files in the chart."""
    hasher = hashlib.sha256()
    for path in sorted(path for path in CHART.rglob("*") if path.is_file()):
        hasher.update(f"{path.relative_to(CHART)}\0".encode() + path.read_bytes() + b"\0")
    return hasher.hexdigest()


def is_current() -> bool:
    return f"{HEAD}{digest()}\n" in RENDERED.read_text()


def render() -> str:
    values = "job.enabled=true,backup.enabled=true,qualifiedNames=false"  # the namespace is not known here
    command = ["helm", "template", "paramserver", str(CHART), "--set", values]
    rendered = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    return "".join(f"{line.rstrip()}\n" for line in rendered.splitlines())


def write() -> None:
    RENDERED.write_text(f"{HEAD}{digest()}\n{render()}")


if __name__ == "__main__":
    if sys.argv[1:] == ["write"]:
        write()
    elif sys.argv[1:] != ["check"]:
        sys.exit(__doc__)
    elif not is_current():
        sys.exit("deploy/kubernetes.yaml is out of date: run python -m tools.chart write")
