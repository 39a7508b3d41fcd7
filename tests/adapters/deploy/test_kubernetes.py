"""The chart, run.yaml and job.yaml on a real kubelet, with cluster DNS and the image of deploy/Containerfile.

DNS answers are cached for 30 s in the namespace `default`, where the tests report recovery times. In `dns-3600` they
never expire, so a recovery that waits for DNS fails there.
"""

from __future__ import annotations

import json
import re
import shlex
import time
from datetime import datetime
from itertools import pairwise
from pathlib import Path

import pytest
import yaml

from tests.adapters.deploy.daemons import DEPLOY, PREVIOUS, PREVIOUS_VERSION
from tests.adapters.deploy.kubernetes import PATIENCE_S, Namespace, running_node
from tests.adapters.deploy.runs import RANKS, HeldRun

pytestmark = pytest.mark.timeout(1800)

STEPS = 150
SMALL = {"PARAMSERVER_SEGMENT_BYTES": str(4 << 20)}
SERVERS, WORKERS = "app.kubernetes.io/name=paramserver", "app.kubernetes.io/name=paramserver-workers"


@pytest.fixture(scope="module")
def node():
    with running_node() as running:
        yield running


@pytest.fixture
def report(capsys):
    def show(line):
        with capsys.disabled():
            print(f"\n{line}")

    return show


def digests(log):
    return re.findall(r"done: .* digest (\w+)", log)


def undisturbed(node, ranks, steps):
    """Return the digest of a job without faults, in one pod of the same image."""
    command = f"launch -n {ranks} --local-servers servers -- paramserver worker --steps {steps}"
    with Namespace(node, f"reference-{ranks}") as space:
        flags = ["--image=paramserver", "--image-pull-policy=Never", "--restart=Never", "--env=OMP_NUM_THREADS=1"]
        space.kubectl("run", "job", *flags, *(f"--env={a}={b}" for a, b in SMALL.items()), "--", *command.split())
        space.kubectl("wait", "pod/job", "--for=jsonpath={.status.phase}=Succeeded", f"--timeout={PATIENCE_S}s")
        (digest,) = set(digests(space.log("job")))
    return digest


@pytest.fixture(scope="module")
def expected(node):
    return undisturbed(node, 2, STEPS)


def manual(root, page, heading, block=1):
    """Return a block of commands under a heading of the manual, by default the first."""
    return (root / "docs" / page).read_text().split(f"## {heading}\n")[1].split("```sh\n")[block].split("```")[0]


class Release:
    """The chart with its Job. The workers are slow until `finish`, so that every fault hits a running job."""

    def __init__(self, space, root=DEPLOY.parent):
        self.space, self.root = space, root
        command = ["paramserver", "worker", "--steps", "$(STEPS)", "--record", "/state/record", "--pace-ms", "1000"]
        self.values = {
            "resources": {"requests": {"cpu": "100m", "memory": "100Mi"}},
            "environment": SMALL,
            "job": {"enabled": True, "steps": STEPS, "command": command},
            "backup": {"enabled": True, "schedule": "0 0 29 2 *"},
        }

    def install(self, *flags):
        commands = manual(self.root, "operate/deploy.md", "Kubernetes").replace("deploy/", f"{self.root}/deploy/")
        (self.space.directory / "values.yaml").write_text(yaml.dump(self.values))
        self.space.shell(f"{commands.strip()},job.steps={STEPS} -f values.yaml {shlex.join(flags)}")
        self.await_servers()

    def upgrade(self):
        (self.space.directory / "values.yaml").write_text(yaml.dump(self.values))
        self.space.shell(f"helm upgrade paramserver {DEPLOY}/helm/paramserver -f values.yaml")

    def follow(self, page, heading, block=1):
        self.space.shell(manual(DEPLOY.parent, page, heading, block).replace("deploy/", f"{DEPLOY}/"))

    def uids(self):
        return {name: pod["metadata"]["uid"] for name, pod in self.space.pods(SERVERS).items()}

    def replicas(self):
        """Map each server's pod to the number of its replicas."""
        nodes = json.loads(self.command("node list --json --timeout 120"))["nodes"]
        return {node["address"].partition(".")[0]: node["replicas"] for node in nodes}

    def await_servers(self):
        self.space.kubectl("rollout", "status", "statefulset/paramserver", f"--timeout={PATIENCE_S}s")

    def addresses(self):
        (server,) = self.space.pods(SERVERS)["paramserver-1"]["spec"]["containers"]
        return next(one["value"] for one in server["env"] if one["name"] == "PARAMSERVER_SERVERS")

    def command(self, words):
        """Run a paramserver command on the node, as a client outside the pods."""
        certificates = "--tls-ca certs/ca.crt --tls-cert certs/client.crt --tls-key certs/client.key"
        return self.space.shell(f"paramserver {words} --servers {self.addresses()} {certificates}")

    def events(self, kind):
        """Return the events that rank 0 has recorded in its current pod. Their times are `time.monotonic()`."""
        pods = self.space.pods(f"{WORKERS},batch.kubernetes.io/job-completion-index=0").values()
        uids = [pod["metadata"]["uid"] for pod in pods if "deletionTimestamp" not in pod["metadata"]]
        volumes = [self.space.node.state / f"own/var/lib/kubelet/pods/{uid}/volumes" for uid in uids]
        lines = [line for one in volumes for file in one.glob("*/state/record") for line in file.open()]
        return [event for line in lines if line[-1] == "\n" and (event := json.loads(line))["event"] == kind]

    def await_training(self):
        """Wait for a step that began after this call, and return its event."""
        now_s = time.monotonic()
        later = self.space.wait(lambda: [one for one in self.events("step") if one["time"] > now_s][1:], "training")
        return later[0]

    def longest_stall(self, since_s):
        times = [one["time"] for one in self.events("step")]
        return max(after - before for before, after in pairwise(times) if after > since_s)

    def kill_leader(self):
        name = f"paramserver-{json.loads(self.command('health --json --wait 300'))['groups']['0']}"

        def container():
            return self.space.pods(SERVERS)[name]["status"]["containerStatuses"][0]

        before = container()
        identifier = before["containerID"].removeprefix("containerd://")
        self.space.node.run("ctr", "-n", "k8s.io", "tasks", "kill", "--signal=KILL", identifier)
        self.await_training()
        self.space.wait(lambda: container()["restartCount"] > before["restartCount"], "the restart")
        self.await_servers()

    def replace_all_servers(self):
        """Delete all server pods at once, and return how long training stood."""
        before, start_s = self.space.pods(SERVERS), time.monotonic()
        self.space.kubectl("delete", "pod", f"--selector={SERVERS}", "--now")
        self.await_training()
        self.await_servers()
        addresses = [{pod["status"]["podIP"] for pod in pods.values()} for pods in (before, self.space.pods(SERVERS))]
        assert addresses[0].isdisjoint(addresses[1])
        return self.longest_stall(start_s)

    def wipe_server(self, number):
        """Delete a server's pod and volume, and wait only until the new pod is ready."""
        name, claim = f"paramserver-{number}", f"data-paramserver-{number}"
        volume, uid = self.volume_of(claim), self.space.pods(SERVERS)[name]["metadata"]["uid"]
        self.space.kubectl("delete", "pvc", claim, "--wait=false")
        self.space.kubectl("delete", "pod", name, "--wait=false")

        def is_replaced_and_ready():
            pod = self.space.pods(SERVERS).get(name)
            conditions = pod["status"].get("conditions", ()) if pod and pod["metadata"]["uid"] != uid else ()
            return any((one["type"], one["status"]) == ("Ready", "True") for one in conditions)

        self.space.wait(is_replaced_and_ready, f"the rebuild of {name}")
        assert self.volume_of(claim) != volume

    def volume_of(self, claim):
        return self.space.objects("pvc")[claim]["spec"]["volumeName"]

    def finish(self):
        """Replace the Job with one at full speed, and return the digests of its workers."""
        assert (len(self.events("start")), self.events("end")) == (1, []), "the workers must survive the faults"
        self.values["job"]["command"][-1] = "0"
        slow = set(self.space.objects("job"))
        self.upgrade()
        (name,) = set(self.space.objects("job")) - slow
        self.space.await_job(name)
        return [digest for pod in self.space.pods(f"job-name={name}") for digest in digests(self.space.log(pod))]


def test_the_chart_survives_faults_and_its_backup_restores(node, expected, report):
    """An installation from the manual loses its leader, an evicted server and then all servers. Its backup is restored
    into a second installation, whose workers already wait, and which also loses all servers. Both jobs end
    bit-identically.
    """
    with Namespace(node, "default") as space:
        release = Release(space)
        release.install()
        release.await_training()
        stall_s = release.replace_all_servers()
        report(f"DNS cache of 30 s: training stood for {stall_s:.1f} s after all server pods were deleted")
        release.kill_leader()
        space.wait(lambda: space.objects("pdb")["paramserver"]["status"]["disruptionsAllowed"], "the budget")
        evicted = space.pods(SERVERS)["paramserver-2"]["metadata"]["uid"]
        space.evict("paramserver-2")
        space.wait(lambda: evicted not in json.dumps(space.pods(SERVERS)), "the eviction")
        space.kubectl("create", "job", "backup", "--from=cronjob/paramserver-backup")
        space.await_job("backup")
        release.await_servers()
        volume = space.objects("pvc")["paramserver-backups"]["spec"]["volumeName"]
        assert release.finish() == [expected] * 2

    with Namespace(node, "dns-3600") as space:
        release = Release(space)
        release.values["startClosed"] = True
        release.install()
        space.wait(lambda: any("the cluster is closed" in space.log(pod) for pod in space.pods(WORKERS)), "a worker")
        release.command(f"backup restore {node.state}/{volume}/20*")
        release.await_training()
        assert release.events("start")[0]["first_step"] > 1
        release.replace_all_servers()
        assert release.finish() == [expected] * 2


def test_each_server_is_rebuilt_after_losing_its_volume(node, expected):
    """Each pod and its volume are deleted in turn. No operator acts, and the flag `startClosed` stays set."""
    with Namespace(node, "wiped") as space:
        release = Release(space)
        release.values["startClosed"] = True
        release.values["environment"] = {**SMALL, "PARAMSERVER_HEAL_AFTER": "10"}
        release.values["job"]["command"][-1] = "4000"
        release.install()
        release.command("cluster open")
        release.await_training()
        for number in (1, 2, 3):
            release.wipe_server(number)
        release.await_training()
        assert release.finish() == [expected] * 2


def upgraded_during_training(space, *flags, pace_ms=2000, **values):
    release = Release(space, PREVIOUS)
    release.values |= values
    release.values["job"]["command"][-1] = str(pace_ms)
    release.install("--set", f"image.tag={PREVIOUS_VERSION}", *flags)
    release.await_training()
    names = release.addresses()
    release.upgrade()
    release.await_servers()
    release.await_training()
    images = {pod["spec"]["containers"][0]["image"] for pod in space.pods(SERVERS).values()}
    assert (images, release.addresses()) == ({"paramserver:latest"}, names)
    return release


def upgrade_during_a_rebuild(release):
    """Server 1 is down and has lost its volume. The rollout deletes pod 3, which serves until server 1 is rebuilt."""
    space, before = release.space, release.uids()
    space.kubectl("cordon", "node")
    space.kubectl("delete", "pvc", "data-paramserver-1", "--wait=false")
    space.kubectl("delete", "pod", "paramserver-1")
    release.values["environment"] = {**SMALL, "PARAMSERVER_HEAL_AFTER": "30"}
    release.upgrade()
    space.wait(lambda: "deletionTimestamp" in space.pods(SERVERS)["paramserver-3"]["metadata"], "the rollout")
    # Pod 2 is needed too, but was not deleted. Its hook returns, as it must when its node shuts down.
    hook = space.pods(SERVERS)["paramserver-2"]["spec"]["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
    space.kubectl("exec", "paramserver-2", "--", "timeout", "60", *hook)
    space.kubectl("uncordon", "node")
    space.wait(lambda: "admitted to the cluster\n" in space.log("paramserver-1"), "the admission of server 1")
    assert release.uids()["paramserver-3"] == before["paramserver-3"]
    release.await_servers()
    assert set(before.values()).isdisjoint(release.uids().values())


def grow_lose_a_pod_and_shrink(release):
    space, before = release.space, release.uids()
    release.follow("operate/deploy.md", "Grow and shrink", block=2)
    release.follow("operate/deploy.md", "Grow and shrink")
    assert before.items() <= release.uids().items()
    assert len([count for count in release.replicas().values() if count]) == 5
    space.kubectl("cordon", "node")
    space.kubectl("delete", "pod", "paramserver-2")
    space.wait(lambda: release.replicas()["paramserver-2"] == 0, "the healing of the pending pod's replicas")
    assert space.pods(SERVERS)["paramserver-2"]["status"]["phase"] == "Pending"
    release.await_training()
    space.kubectl("uncordon", "node")
    release.await_servers()
    release.follow("operate/deploy.md", "Grow and shrink", block=3)
    space.wait(lambda: len(release.uids()) == 3, "the end of the last pods")
    assert [name for name, count in release.replicas().items() if count] == list(before)


def test_the_previous_release_is_upgraded_and_resized_during_training(node, expected, report):
    """After its upgrade, the installation is upgraded again during a rebuild. It grows to five servers, heals while a
    pod stays pending, and shrinks to three. The job ends bit-identically.
    """
    with Namespace(node, "upgrade") as space:
        release = upgraded_during_training(space, pace_ms=6000, growTo=6)
        for change in (upgrade_during_a_rebuild, grow_lose_a_pod_and_shrink):
            start_s = time.monotonic()
            change(release)
            release.await_training()
            report(f"{change.__name__}: the longest step took {release.longest_stall(start_s):.1f} s, at a pace of 6 s")
        assert release.finish() == [expected] * 2


def test_an_upgrade_from_pod_names_during_training(node, expected):
    """The upgrade keeps the names of the pods. The manual's steps then switch to Services."""
    with Namespace(node, "dns-1") as space:
        release = upgraded_during_training(space, "--set", "stableAddresses=false")
        assert release.addresses().startswith("paramserver-1.paramserver.dns-1.svc:7101,")
        release.follow("operate/deploy.md", "Switch to stable addresses")
        release.await_servers()
        assert release.addresses().startswith("paramserver-1.dns-1.svc:7101,")
        release.await_training()
        assert release.finish() == [expected] * 2


def apply(space, name, edit):
    """Apply a Job of deploy/ as the manual describes, after adapting it to one node without GPUs."""
    manifests = list(yaml.safe_load_all((DEPLOY / name).read_text()))
    job = manifests[-1]["spec"]
    pod = job["template"]["spec"]
    (container,) = pod["containers"]
    del pod["affinity"]
    container.update(resources={}, imagePullPolicy="Never")
    container["env"] += [{"name": key, "value": value} for key, value in {**SMALL, "OMP_NUM_THREADS": "1"}.items()]
    edit(job, pod, container)
    (space.directory / name).write_text(yaml.dump_all(manifests))
    space.shell(manual(DEPLOY.parent, "guide/launch.md", "With Kubernetes").replace("deploy/run.yaml", name))


class JobLogs:
    """Collects the logs of a Job's pods, including those that have since been deleted."""

    def __init__(self, space):
        self._space, self._logs = space, {}

    def __call__(self):
        for file in self._space.node.state.glob(f"own/var/log/pods/{self._space.name}_train-*/launcher/*.log"):
            self._logs[file] = self.read(file) or self._logs.get(file, [])
        return "".join(f"{text}\n" for _, text in self.lines())

    def read(self, file):
        try:
            fields = [line.split(" ", 3) for line in file.read_text().split("\n")[:-1]]
        except FileNotFoundError:
            return []
        return [(datetime.fromisoformat(one[0]).timestamp(), one[3]) for one in fields]

    def lines(self):
        return sorted(line for lines in self._logs.values() for line in lines)

    def pod(self, index):
        (name,) = self._space.pods(f"job-name=train,batch.kubernetes.io/job-completion-index={index}")
        return name


def test_a_run_resumes_at_the_step_of_an_eviction(node, report):
    """The pod of node rank 0 is evicted from run.yaml, on three pods. The run ends bit-identically."""
    with Namespace(node, "default") as space:
        run, logs = HeldRun(space.directory, holds=(5,)), JobLogs(space)
        (space.directory / "train.py").write_text(Path(run.command[1]).read_text())

        def edit(job, pod, container):
            job.update(completions=RANKS, parallelism=RANKS)
            words = " ".join(container["command"]).replace(",train-3", "").replace("=auto", "=1")
            container["command"] = words.replace("train.py", "/test/train.py /test").split()
            container["volumeMounts"].append({"name": "test", "mountPath": "/test"})
            pod["volumes"].append({"name": "test", "hostPath": {"path": str(space.directory)}})

        apply(space, "run.yaml", edit)
        run.await_hold(5, logs)
        pod, evicted_s = logs.pod(0), time.time()
        space.evict(pod)
        try:
            space.wait(lambda: len(run.starts(logs())) == 2, "the restart")
            run.release(5)
            space.await_job("train")
        finally:
            logs()
            print(*(f"{at_s - evicted_s:6.1f} {text}" for at_s, text in logs.lines()), sep="\n")
        resumed_s = max(at_s for at_s, text in logs.lines() if "started at step" in text) - evicted_s
        report(f"DNS cache of 30 s: the Run resumed {resumed_s:.1f} s after an eviction, of which its step took 2 s")
        assert run.starts(logs()) == [0, 5]
        run.assert_bit_identical(logs())


def test_a_job_rebuilds_the_server_of_an_evicted_pod(node):
    """A pod of job.yaml is evicted with its data. The job ends bit-identically, although no DNS answer expires."""
    steps = 60
    digest = undisturbed(node, 4, steps)
    with Namespace(node, "dns-3600") as space:
        logs = JobLogs(space)

        def edit(job, pod, container):
            container["command"][-1:] = [f"--steps={steps}", "--pace-ms=300"]

        apply(space, "job.yaml", edit)
        space.wait(lambda: re.search(r"step +[1-9]", logs()), "the first steps")
        space.wait(lambda: space.objects("pdb")["train"]["status"]["disruptionsAllowed"], "the budget")
        space.evict(logs.pod(1))
        space.await_job("train")
        assert digests(logs()) == [digest] * 4, logs()
        assert "has an empty disk: rebuilding it" in logs()
