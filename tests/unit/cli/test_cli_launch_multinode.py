"""Tests multi-machine launch settings from flags, Slurm and Kubernetes, and certificates from a shared secret."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.exceptions import InvalidSignature

from paramserver.admin.certificates import from_secret
from paramserver.cli.entry import run
from paramserver.cli.jobs import launch
from paramserver.cli.jobs.launcher import gpus, machines
from paramserver.cli.jobs.launcher.job_setup import JobSetup

SERVERS = ("--servers", "127.0.0.1:7001")
HOSTS = ("--local-servers", "unused", "--hosts", "127.0.0.1\n127.0.0.2:7200 [::1]")
SRUN = {"SLURM_STEP_NUM_NODES": "4", "SLURM_STEP_NUM_TASKS": "4", "SLURM_NODEID": "2"}


@pytest.fixture
def read(monkeypatch):
    """Returns a function that parses launch arguments into (settings, errors) without starting anything."""

    def read(*args, **environment):
        captured = []
        monkeypatch.setattr(os, "environ", environment)
        monkeypatch.setattr(
            launch, "run", lambda values, problems: captured.extend((machines.read(values, problems), problems)) or 0
        )
        run(["launch", *args, "--", "true"])
        assert machines.SECRET not in environment
        return captured

    return read


@pytest.mark.parametrize(
    ("args", "environment", "expected"),
    [
        (("--nnodes", "4", "--node-rank", "3", "-n", "8", *SERVERS), SRUN, (4, 3, 8)),
        (SERVERS, SRUN, (4, 2, 1)),
        (("--nnodes", "1", *SERVERS), SRUN, (1, 0, 1)),
        (("--local-servers", "unused"), SRUN, (1, 0, 1)),
        (SERVERS, {"SLURM_NNODES": "4", "SLURM_NODEID": "0"}, (1, 0, 1)),
        (SERVERS, SRUN | {"SLURM_STEP_NUM_TASKS": "8"}, (1, 0, 1)),
        (SERVERS, {"JOB_COMPLETION_INDEX": "2"}, (1, 0, 1)),
        (SERVERS, {"PET_NNODES": "2", "PET_NODE_RANK": "1", "PET_NPROC_PER_NODE": "8"}, (2, 1, 8)),
        (("-n", "2", *SERVERS), {"PET_NPROC_PER_NODE": "gpu"}, (1, 0, 2)),
        (HOSTS, {"JOB_COMPLETION_INDEX": "2", "PARAMSERVER_SECRET": "x" * 16}, (3, 2, 1)),
        (("--nnodes", "64", "--node-rank", "0", "-n", "8", "--process-group", *SERVERS), {}, (64, 0, 8)),
    ],
)
def test_job_layout_comes_from_flags_or_the_scheduler(read, args, environment, expected):
    """The node count, node rank and workers per node come from flags first, and otherwise from scheduler variables."""
    place, problems = read(*args, **environment)
    assert (place[:3], problems) == (expected, [])
    assert place.hosts in ((), ("127.0.0.1:7101", "127.0.0.2:7200", "[::1]:7101"))


@pytest.mark.parametrize(
    ("args", "problem"),
    [
        (("--nnodes", "2", *SERVERS), "--node-rank is missing"),
        (("--nnodes", "2", "--node-rank", "2", *SERVERS), "is not below --nnodes 2"),
        (("--nnodes", "129", "--node-rank", "0", "-n", "8", *SERVERS), "exceed the limit of 1024 ranks"),
        (("--nnodes", "2", "--node-rank", "0", "--local-servers", "unused"), "needs --hosts"),
        (("--hosts", "127.0.0.1", "--no-tls", *SERVERS), "--hosts needs --local-servers"),
        (("--hosts", "gpu[1-4]", *SERVERS), "scontrol show hostnames"),
        (("--restart-together", "--process-group", *SERVERS), "conflicts with --process-group"),
        (("--no-tls", *SERVERS), "--no-tls needs --hosts"),
        ((*HOSTS, "--node-rank", "0", "--nnodes", "2", "--no-tls"), "--hosts lists 3 hosts, but --nnodes is 2"),
        ((*HOSTS, "--node-rank", "0"), "--hosts needs the same secret on every machine"),
        ((*HOSTS, "--node-rank", "0", "--secret-file", "/dev/null"), "expected 16 to 4096 bytes"),
        ((*HOSTS, "--node-rank", "0", "--secret-file", "missing"), "No such file"),
    ],
)
def test_invalid_multi_machine_flags_report_one_error(read, args, problem):
    (message,) = read(*args)[1]
    assert problem in message


def test_a_process_group_is_one_rank_of_the_model():
    """Process 5 of 8 on machine 2 of 4 gets RANK 5 for PyTorch and PARAMSERVER_RANK 2 for the model."""
    environment = JobSetup(("x",), 8, "", Path("/s"), 3, 1, nodes=4, node_rank=2, master_port=29500).environment(
        5, 0, {}
    )
    names = ("RANK", "WORLD_SIZE", "PARAMSERVER_RANK", "PARAMSERVER_RANKS", "MASTER_ADDR", "MASTER_PORT")
    assert [environment[name] for name in names] == ["5", "8", "2", "4", "127.0.0.1", "29500"]


def test_only_machines_with_the_same_secret_trust_each_other(tmp_path):
    """A certificate verifies against another machine's CA only if both used the same secret. Only the owner can
    access the keys.
    """

    def certificate(machine, name):
        return x509.load_pem_x509_certificate((tmp_path / machine / f"{name}.crt").read_bytes())

    for machine, secret in (("a", b"one"), ("b", b"one"), ("c", b"two")):
        from_secret(tmp_path / machine, secret, machine)
    certificate("a", "node").verify_directly_issued_by(certificate("b", "ca"))
    with pytest.raises(InvalidSignature):
        certificate("c", "client").verify_directly_issued_by(certificate("b", "ca"))
    assert {path.name: path.stat().st_mode & 0o77 for path in tmp_path.glob("a/*.key")} == {
        "client.key": 0,
        "node.key": 0,
    }


@pytest.mark.parametrize(("word", "devices", "workers"), [("auto", 8, 8), ("gpu", 8, 8), ("cpu", 8, 3), ("auto", 0, 3)])
def test_nproc_per_node_keywords_start_one_worker_per_device(read, monkeypatch, word, devices, workers):
    """As in torchrun, `gpu` counts GPUs, `cpu` counts cores, and `auto` counts cores only if there is no GPU."""
    monkeypatch.setattr(gpus, "count", lambda _: devices)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1, 2})
    place, problems = read(*SERVERS, PET_NPROC_PER_NODE=word)
    assert (place.workers, problems) == (workers, [])


def test_one_worker_per_gpu_needs_a_gpu(read, monkeypatch):
    monkeypatch.setattr(gpus, "count", lambda _: 0)
    assert "no GPU is visible" in read("-n", "gpu", *SERVERS)[1][0]
