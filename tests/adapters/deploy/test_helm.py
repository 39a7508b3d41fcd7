"""The chart with the real helm and a real Kubernetes API server. No pod runs here; see test_kubernetes.py."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from paramserver.lab.cluster import wait_for
from tests.adapters.deploy.daemons import DEPLOY, PREVIOUS, Daemons, daemons
from tools import chart

pytestmark = pytest.mark.timeout(300)

PLAIN = {"tls": {"nodes": "", "clients": ""}}


@pytest.fixture(scope="module")
def api() -> Iterator[Daemons]:
    with daemons() as running:
        directory = running.directory
        running.run("paramserver", "certs", "create", "api", "--hosts", "127.0.0.1")
        key = f"{directory}/api/127.0.0.1.key"
        (directory / "tokens.csv").write_text("test,admin,admin,system:masters\n")
        running.environment = {"KUBECONFIG": f"{directory}/kubeconfig", "HOME": str(directory)}
        running.start("etcd", "etcd", f"--data-dir={directory}/etcd")
        running.start(
            "kube-apiserver",
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.0.0.0/24",
            f"--tls-cert-file={directory}/api/127.0.0.1.crt",
            f"--tls-private-key-file={key}",
            f"--token-auth-file={directory}/tokens.csv",
            "--authorization-mode=RBAC",
            "--service-account-issuer=test",
            f"--service-account-key-file={directory}/api/127.0.0.1.crt",
            f"--service-account-signing-key-file={key}",
            # Without a controller manager, nothing would remove this plugin's finalizer from deleted claims.
            "--disable-admission-plugins=StorageObjectInUseProtection",
        )
        for words in (
            f"set-cluster test --server=https://127.0.0.1:6443 --certificate-authority={directory}/api/ca.crt",
            "set-credentials admin --token=test",
            "set-context test --cluster=test --user=admin",
            "use-context test",
        ):
            running.run("kubectl", "config", *words.split())
        wait_for(lambda: running.attempt("kubectl", "get", "--raw=/readyz").stdout == "ok", "the API server", 200, 1)
        yield running


class Release:
    """The release `paramserver` in a namespace of its own."""

    def __init__(self, api: Daemons, namespace: str) -> None:
        self._api = api
        self._namespace = f"--namespace={namespace}"
        api.run("kubectl", "create", "namespace", namespace)

    def run(self, *command: str, stdin: str = "") -> str:
        return self._api.run(*command, self._namespace, stdin=stdin)

    def upgrade(self, **values: Any) -> None:
        self.run("helm", "upgrade", "--install", "paramserver", str(chart.CHART), "-f", "-", stdin=yaml.dump(values))

    def rejection(self, **values: Any) -> str:
        """Return the error of an upgrade that must fail."""
        command = ["helm", "upgrade", "paramserver", str(chart.CHART), "-f", "-", self._namespace]
        done = self._api.attempt(*command, stdin=yaml.dump(values))
        assert done.returncode, done.stdout
        return done.stderr

    def objects(self, kind: str) -> dict[str, Any]:
        items = json.loads(self.run("kubectl", "get", kind, "-o", "json"))["items"]
        return {item["metadata"]["name"]: item["spec"] for item in items}

    def container(self, kind: str) -> dict[str, Any]:
        (spec,) = self.objects(kind).values()
        (container,) = spec.get("jobTemplate", {"spec": spec})["spec"]["template"]["spec"]["containers"]
        return {**container, "env": {variable["name"]: variable.get("value") for variable in container["env"]}}


def test_the_plain_manifests_are_what_helm_renders() -> None:
    assert list(yaml.safe_load_all(chart.render())) == list(yaml.safe_load_all(chart.RENDERED.read_text()))


def test_backups_outlive_the_release(api: Daemons) -> None:
    """The backup volume claim survives disabling backups and uninstalling the chart, and a reinstall succeeds."""
    release = Release(api, "backups")
    release.upgrade(backup={"enabled": True})
    release.upgrade(backup={"enabled": False})
    assert (list(release.objects("pvc")), release.objects("cronjob")) == (["paramserver-backups"], {})
    release.upgrade(backup={"enabled": True})
    release.run("helm", "uninstall", "paramserver")
    assert (list(release.objects("pvc")), release.objects("statefulset")) == (["paramserver-backups"], {})
    release.upgrade(backup={"enabled": True})  # a new installation adopts the claim


def test_an_existing_claim_is_used(api: Daemons) -> None:
    release = Release(api, "claim")
    release.upgrade(backup={"enabled": True, "existingClaim": "mine"})
    assert release.objects("pvc") == {}
    assert '"claimName": "mine"' in json.dumps(release.objects("cronjob"))


def test_the_plain_manifests_apply_and_their_delete_command_keeps_backups(api: Daemons) -> None:
    release = Release(api, "plain")
    for command in re.findall(r"^#   (kubectl .*)", chart.RENDERED.read_text(), re.MULTILINE):
        release.run(*command.replace("deploy/", f"{DEPLOY}/").split())
    assert list(release.objects("pvc,statefulset,job,cronjob,service,pdb")) == ["paramserver-backups"]


def test_numbers_in_a_values_file_stay_as_written(api: Daemons) -> None:
    """Large integers, fractions and zero reach the containers unchanged, without scientific notation."""
    release = Release(api, "numbers")
    release.upgrade(
        image={"tag": 20260101},
        environment={"PARAMSERVER_WINDOW_BYTES": 268435456, "SHARE": 0.5, "PARAMSERVER_PREFER_AFTER_MS": 0, "ON": True},
        job={"enabled": True, "steps": 2_000_000, "command": ["train", "--tokens", 3_000_000_000, "--lr", 0.001]},
        backup={"enabled": True, "keepDays": 1_000_000, "allowPartial": True},
    )
    server, worker, backup = map(release.container, ("statefulset", "job", "cronjob"))
    assert {container["image"] for container in (server, worker, backup)} == {"paramserver:20260101"}
    names = ("PARAMSERVER_WINDOW_BYTES", "SHARE", "PARAMSERVER_PREFER_AFTER_MS", "ON")
    assert [server["env"][name] for name in names] == ["268435456", "0.5", "0", "true"]
    assert (worker["command"], worker["env"]["STEPS"]) == (
        ["train", "--tokens", "3000000000", "--lr", "0.001"],
        "2000000",
    )
    assert "--allow-partial &&" in backup["command"][-1]
    assert "-mtime +1000000 " in backup["command"][-1]


def test_an_upgrade_replaces_the_job_only_if_it_changed(api: Daemons) -> None:
    """Changing a server setting leaves the Job untouched. Changing the job's settings and image replaces it."""
    release = Release(api, "job")
    release.upgrade(job={"enabled": True})
    first = release.objects("job")
    release.upgrade(job={"enabled": True}, environment={"PARAMSERVER_LEASE_MS": 5000})
    assert release.objects("job") == first
    release.upgrade(job={"enabled": True, "steps": 900, "workers": 3}, image={"tag": "next"})
    worker = release.container("job")
    assert (worker["image"], worker["env"]["STEPS"], worker["env"]["LOCAL_RANK"]) == ("paramserver:next", "900", "0")


@pytest.mark.parametrize("domain", ["{}.svc", "paramserver.{}.svc"])
def test_a_new_installation_uses_names_that_its_certificates_cover(api: Daemons, tmp_path: Path, domain: str) -> None:
    """Certificates from the manual of 0.6.0 cover only the pods' names. A later upgrade keeps the names in use."""
    namespace = f"covered-{len(domain)}"
    release = Release(api, namespace)
    hosts = ",".join(f"paramserver-{node}.paramserver" for node in (1, 2, 3))
    names = [f"paramserver-{node}.{domain.format(namespace)}" for node in (1, 2, 3)]
    api.run("paramserver", "certs", "create", str(tmp_path), "--hosts", hosts, "--also", ",".join(names))
    release.run("kubectl", "create", "secret", "generic", "paramserver-nodes", f"--from-file={tmp_path}")
    for values in ({}, {"tls": {"nodes": ""}}):
        release.upgrade(**values)
        servers = release.container("statefulset")["env"]["PARAMSERVER_SERVERS"]
        assert servers == ",".join(f"{name}:7101" for name in names)


def test_without_tls_only_a_real_installation_uses_stable_addresses(api: Daemons) -> None:
    """`helm template` cannot know whether it renders an upgrade, so it keeps the names of 0.6.0."""
    release = Release(api, "open")
    rendered = release.run("helm", "template", "paramserver", str(chart.CHART), "--set", "tls.nodes=,tls.clients=")
    assert "1=paramserver-1.paramserver.open.svc:7101," in rendered
    release.upgrade(tls={"nodes": "", "clients": ""})
    assert release.container("statefulset")["env"]["PARAMSERVER_MEMBERS"].startswith("1=paramserver-1.open.svc:7101,")


def test_an_upgrade_keeps_short_names_until_asked(api: Daemons) -> None:
    """A release with short host names keeps them through upgrades until `qualifiedNames` is set."""
    release = Release(api, "short")
    for values, domain in (
        ({"qualifiedNames": False}, ""),
        ({"replicas": 3}, ""),
        ({"qualifiedNames": True}, ".short.svc"),
    ):
        release.upgrade(**values)
        members = release.container("statefulset")["env"]["PARAMSERVER_MEMBERS"]
        assert members.startswith(f"1=paramserver-1.paramserver{domain}:7101,")


def test_growing_changes_neither_the_pods_nor_the_job(api: Daemons) -> None:
    """Only the number of pods and their Services change, so the member list stays and nothing restarts."""
    release = Release(api, "grow")
    release.upgrade(**PLAIN, job={"enabled": True})
    servers, job = release.objects("statefulset")["paramserver"], release.objects("job")
    for _ in range(2):
        release.upgrade(**PLAIN, job={"enabled": True}, replicas=5)
        assert release.objects("statefulset")["paramserver"] == {**servers, "replicas": 5}
    assert (release.objects("job"), "paramserver-5" in release.objects("service")) == (job, True)
    assert "founded by 3 servers" in release.rejection(**PLAIN, replicas=5, founders=5)
    rendered = release.run("helm", "template", "paramserver", str(chart.CHART), "--set", "replicas=5,founders=3")
    assert ("3=paramserver-3." in rendered, "4=paramserver-4." in rendered) == (True, False)


@pytest.mark.parametrize(("name", "value"), [("growTo", 6), ("protocol", "paxos")])
def test_an_upgrade_must_repeat_the_values_that_founded_the_cluster(api: Daemons, name, value) -> None:
    release = Release(api, f"fixed-{name.lower()}")
    release.upgrade(**PLAIN, **{name: value})
    assert f"founded with {name}={value}" in release.rejection(**PLAIN)
    release.upgrade(**PLAIN, **{name: value})


def test_shrinking_is_rejected_until_the_volumes_are_released(api: Daemons) -> None:
    release = Release(api, "shrink")
    release.upgrade(**PLAIN, replicas=5, founders=3)
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    for number in (4, 5):
        # The finalizer stands for the pod that uses the claim.
        metadata = {"name": f"data-paramserver-{number}", "finalizers": ["test.example/pod"]}
        claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}
        release.run("kubectl", "create", "-f", "-", stdin=yaml.dump(claim))
    for number, pods in ((5, ["4", "5"]), (4, ["4"])):
        steps = release.rejection(**PLAIN, replicas=3)
        assert re.findall(r"exec paramserver-(\d) -- paramserver node drain", steps) == pods
        release.run("kubectl", "delete", "pvc", f"data-paramserver-{number}", "--wait=false")
    assert "its 3 founders" in release.rejection(**PLAIN, replicas=2)
    release.upgrade(**PLAIN, replicas=3)
    assert release.objects("statefulset")["paramserver"]["replicas"] == 3


def test_an_installation_of_the_previous_release_keeps_its_members_and_grows(api: Daemons) -> None:
    """It has four founders. Growth needs a certificate for the new pod."""
    release = Release(api, "previous")
    release.run("helm", "install", "paramserver", f"{PREVIOUS}/deploy/helm/paramserver", "--set", "replicas=4")
    members = release.container("statefulset")["env"]["PARAMSERVER_MEMBERS"]
    release.run("helm", "upgrade", "paramserver", str(chart.CHART), "--reuse-values")
    release.run("kubectl", "get", "role", "paramserver")
    assert "lacks paramserver-5.paramserver.crt" in release.rejection(replicas=5)
    certificate = "--from-literal=paramserver-5.paramserver.crt=text"
    release.run("kubectl", "create", "secret", "generic", "paramserver-nodes", certificate)
    release.upgrade(replicas=5)
    assert release.container("statefulset")["env"]["PARAMSERVER_MEMBERS"] == members


def test_a_server_may_read_only_the_pods_of_servers(api: Daemons) -> None:
    release = Release(api, "access")

    def may(verb: str, what: str) -> bool:
        account = "--as=system:serviceaccount:access:default"
        return api.attempt("kubectl", "auth", "can-i", verb, what, account, "--namespace=access").returncode == 0

    release.upgrade()
    wait_for(lambda: may("get", "pod/paramserver-3"), "the permission", 60, 0.1)
    assert not any([may("get", "pod/other"), may("list", "pods"), may("delete", "pod/paramserver-3")])
    release.upgrade(readOwnPod=False)
    wait_for(lambda: not may("get", "pod/paramserver-3"), "the end of the permission", 60, 0.1)


@pytest.mark.parametrize(("value", "expected"), [(None, 3600), (600, 600)])
def test_the_grace_period_is_a_value(value: int | None, expected: int) -> None:
    """`--reuse-values` passes no value from an installation of 0.10.0."""
    command = ["helm", "template", "paramserver", str(chart.CHART), "-s", "templates/servers.yaml", "-f", "-"]
    values = yaml.dump({"terminationGracePeriodSeconds": value})
    rendered = subprocess.run(command, input=values, text=True, capture_output=True, check=True).stdout
    assert f"terminationGracePeriodSeconds: {expected}\n" in rendered


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"replicas": 5, "groupReplicas": 5}, '{name: PARAMSERVER_REPLICAS, value: "5"}'),
        ({"replicas": 5, "groupReplicas": 4}, "groupReplicas is 4; expected 3 or 5"),
        ({"replicas": 4, "groupReplicas": 5}, "needs as many servers, but replicas is 4"),
    ],
)
def test_the_number_of_replicas_per_group_is_a_value(values: dict[str, int], expected: str) -> None:
    command = ["helm", "template", "paramserver", str(chart.CHART), "-f", "-"]
    done = subprocess.run(command, input=yaml.dump(values), text=True, capture_output=True)
    assert expected in done.stdout + done.stderr


def test_a_zone_in_the_values_replaces_the_label(api: Daemons) -> None:
    release = Release(api, "zone")
    release.upgrade(environment={"PARAMSERVER_ZONE": "here"})
    assert release.container("statefulset")["env"]["PARAMSERVER_ZONE"] == "here"
