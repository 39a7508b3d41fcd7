"""The files in deploy/ are what the tools that read them accept, and name series that there are."""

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

from paramserver.cli import launch
from paramserver.cli.entry import run
from tests.unit.server.observe.metrics_helpers import everything
from tools import chart

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
KUBERNETES = "1.31"


def test_compose_file() -> None:
    schema = json.loads((resources.files("check_jsonschema.builtin_schemas.vendor") / "compose-spec.json").read_text())
    compose = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
    jsonschema.validate(compose, schema)
    for service in compose["services"].values():
        for volume in service.get("volumes", ()):
            if volume.startswith("./"):
                assert (DEPLOY / volume.partition(":")[0]).exists(), volume


def test_one_service_builds_the_image_and_none_pulls_it() -> None:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    ours = {name: one for name, one in services.items() if one["image"] == "paramserver"}
    assert [name for name, one in ours.items() if "build" in one] == ["certs"]
    assert {one.get("pull_policy") for name, one in ours.items() if name != "certs"} == {"never"}


def test_the_manifests_are_those_of_the_chart() -> None:
    assert chart.is_current(), "python -m tools.chart write"


@pytest.mark.parametrize("one", [*yaml.safe_load_all(chart.RENDERED.read_text())], ids=lambda one: one["kind"])
def test_manifests(one: dict[str, Any]) -> None:
    kubernetes_validate.validate(one, KUBERNETES, strict=True)


def test_the_job_is_valid_and_its_launcher_lists_its_pods(monkeypatch: pytest.MonkeyPatch) -> None:
    service, budget, job = yaml.safe_load_all((DEPLOY / "job.yaml").read_text())
    for one in (service, budget, job):
        kubernetes_validate.validate(one, KUBERNETES, strict=True)
    pod, count = job["spec"]["template"]["spec"], job["spec"]["completions"]
    assert (pod["subdomain"], budget["spec"]["minAvailable"]) == (service["metadata"]["name"], count - 1)
    found = []
    monkeypatch.setattr(launch, "run", lambda values, problems: found.extend((values["hosts"], problems)) or 0)
    run(pod["containers"][0]["command"][1:])
    assert found == [tuple(f"{job['metadata']['name']}-{index}.{pod['subdomain']}:7101" for index in range(count)), []]


def test_board_and_alerts_name_series_that_there_are() -> None:
    there = set(re.findall(r"^(?:paramserver|process)_\w+", everything(), re.MULTILINE))
    rules = yaml.safe_load((DEPLOY / "prometheus" / "alerts.yml").read_text())
    board = json.loads((DEPLOY / "grafana" / "paramserver.json").read_text())
    asked = [rule["expr"] for group in rules["groups"] for rule in group["rules"]]
    asked += [target["expr"] for panel in board["panels"] for target in panel["targets"]]
    named = {name for one in asked for name in re.findall(r"\b(?:paramserver|process)_\w+", one)}
    assert len(named) > 10
    assert named - there == set()
    page = (DEPLOY.parent / "docs" / "operate" / "monitoring.md").read_text()
    shown = {f"paramserver_{name}" for name in re.findall(r"`([a-z_]+)(?:\{[a-z,]+\})?`", page.split("## Metrics")[1])}
    bare = {re.sub(r"_(bucket|count|sum)$", "", name) for name in there if name.startswith("paramserver_")}
    assert bare - shown == set(), "a series that the manual lacks"
