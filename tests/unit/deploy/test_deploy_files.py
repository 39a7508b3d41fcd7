"""The files in deploy/ match their schemas and refer only to metrics that exist."""

from __future__ import annotations

import json
import re
from importlib import resources
from pathlib import Path
from typing import Any

import jsonschema
import kubernetes_validate
import pytest
import yaml

from paramserver.cli.entry import run
from paramserver.cli.jobs import launch
from paramserver.processes.child import TERMINATE_TIMEOUT_S
from paramserver.serving.figures import Figures
from tests.unit.server.observe.metrics_helpers import full_scrape
from tools import chart

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
KUBERNETES = "1.31"


def test_compose_file_is_valid_and_its_mounted_paths_exist() -> None:
    """`compose.yaml` matches the Compose schema, and every relative path that it mounts exists in deploy/."""
    schema = json.loads((resources.files("check_jsonschema.builtin_schemas.vendor") / "compose-spec.json").read_text())
    compose = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
    jsonschema.validate(compose, schema)
    for service in compose["services"].values():
        for volume in service.get("volumes", ()):
            if volume.startswith("./"):
                assert (DEPLOY / volume.partition(":")[0]).exists(), volume


def test_one_service_builds_the_image_and_none_pulls_it() -> None:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    ours = {name: service for name, service in services.items() if service["image"] == "paramserver"}
    assert [name for name, service in ours.items() if "build" in service] == ["certs"]
    assert {service.get("pull_policy") for name, service in ours.items() if name != "certs"} == {"never"}


def test_rendered_manifests_match_the_helm_chart() -> None:
    assert chart.is_current(), "run make generate"


@pytest.mark.parametrize(
    "one", [*yaml.safe_load_all(chart.RENDERED.read_text())], ids=lambda manifest: manifest["kind"]
)
def test_manifest_matches_the_kubernetes_schema(one: dict[str, Any]) -> None:
    kubernetes_validate.validate(one, KUBERNETES, strict=True)


@pytest.mark.parametrize("name", ["job.yaml", "run.yaml"])
def test_the_job_is_valid_and_its_launcher_lists_its_pods(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The file matches the Kubernetes schema. Each host has a Service, and the launcher stops in time."""
    manifests = {one["kind"]: one for one in yaml.safe_load_all((DEPLOY / name).read_text())}
    services = manifests.pop("List")["items"]
    for manifest in (*manifests.values(), *services):
        kubernetes_validate.validate(manifest, KUBERNETES, strict=True)
    job = manifests["Job"]
    pod, count = job["spec"]["template"]["spec"], job["spec"]["completions"]
    indexes = [service["spec"]["selector"]["batch.kubernetes.io/job-completion-index"] for service in services]
    assert indexes == [str(index) for index in range(count)]
    captured = []
    monkeypatch.setattr(launch, "run", lambda *arguments: captured.extend(arguments) or 0)
    run(pod["containers"][0]["command"][1:])
    values, problems = captured
    hosts = tuple(f"{job['metadata']['name']}-{index}:7101" for index in range(count))
    assert hosts == tuple(f"{service['metadata']['name']}:7101" for service in services)
    assert (values["hosts"], problems, bool(values["restart_together"])) == (hosts, [], name == "run.yaml")
    assert values["grace"] + TERMINATE_TIMEOUT_S < pod["terminationGracePeriodSeconds"]
    if name == "job.yaml":
        assert manifests["PodDisruptionBudget"]["spec"]["minAvailable"] == count - 1


def test_dashboard_alerts_and_manual_match_the_exported_metrics() -> None:
    """The dashboard and alerts query only exported metrics, and the manual lists every paramserver metric."""
    exported = set(re.findall(r"^(?:paramserver|process)_\w+", full_scrape(), re.MULTILINE))
    rules = yaml.safe_load((DEPLOY / "prometheus" / "alerts.yml").read_text())
    board = json.loads((DEPLOY / "grafana" / "paramserver.json").read_text())
    queries = [rule["expr"] for group in rules["groups"] for rule in group["rules"]]
    queries += [target["expr"] for panel in board["panels"] for target in panel["targets"]]
    named = {name for query in queries for name in re.findall(r"\b(?:paramserver|process)_\w+", query)}
    assert len(named) > 10
    figures = Figures("mine")
    figures.answered(200, 0.1)
    of_serve = set(re.findall(r"^paramserver_\w+", figures.text(None, 0, 0).decode(), re.MULTILINE))
    assert named - exported - of_serve == set()
    page = (DEPLOY.parent / "docs" / "operate" / "monitoring.md").read_text()
    documented = {
        f"paramserver_{name}" for name in re.findall(r"`([a-z_]+)(?:\{[a-z,]+\})?`", page.split("## Metrics")[1])
    }
    bare = {re.sub(r"_(bucket|count|sum)$", "", name) for name in exported if name.startswith("paramserver_")}
    assert bare - documented == set(), "these metrics are missing from the manual"
