"""Runs `paramserver bench` against one server (F7 bench-owns-its-model)."""

import json
import os
import shlex
import signal

import numpy as np
import pytest

import paramserver
from paramserver.cli import entry, stop_request
from paramserver.cli.lab import bench_output
from paramserver.errors import Unavailable
from paramserver.lab.bench import measurement, processes, workloads
from paramserver.lab.cluster import Cluster
from tests.process.small import SMALL

SHORT = "--seconds 0.1 --clients 2 --ranks 2 --parameters 1K --processes 1"
ENDLESS = "--workloads updates --seconds 3600"


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, options=SMALL) as running:
        yield running


@pytest.fixture
def client(cluster):
    """After each test, the cluster must have exactly the model of another job."""
    with paramserver.connect(cluster.endpoints) as connected:
        workloads.dense_model(connected, "job", 4)
        yield connected
        assert [one.name for one in connected.models()] == ["job"]


@pytest.fixture
def bench(cluster, client):
    return lambda words="": entry.run(["bench", "--servers", cluster.endpoints, *SHORT.split(), *words.split()])


@pytest.fixture
def during_the_load(monkeypatch):
    """Registers a function that runs once, when a measurement first reports its progress."""
    pending = []
    monkeypatch.setattr(bench_output.Progress, "show", lambda *_: pending and pending.pop()())
    return pending.append


def test_default_workloads_report_rates_and_the_predictions_of_plan(bench, capsys):
    assert bench("--json --processes 2 --disk-mb-per-s 500") == 0
    out, err = capsys.readouterr()
    result = json.loads(out)
    assert result["passed"]
    assert err.index("slow the cluster's other models: job") < err.index("lookups: 2 clients in 2 processes")
    assert err.count("per second, median") == 3
    assert "no effect" not in err
    lookups, updates, dense = result["workloads"]
    for one in result["workloads"]:
        assert one["per_s"] == one["operations"] / one["seconds"]
        assert 0 < one["median_ms"] <= one["p99_ms"] <= one["worst_ms"]

    def plan(model):
        setup = [f"--{name.replace('_', '-')}={value}" for name, value in result["plan"].items() if value]
        assert entry.run(["plan", "--json", *setup, *model.split()]) == 0
        return json.loads(capsys.readouterr().out)

    table = "--table 200Kx16:adagrad --keys 100"
    assert (result["plan"]["nodes"], result["plan"]["disk_mb_per_s"]) == (1, 500)
    assert lookups["predicted_per_s"] == plan(table)["lookups_per_s"]
    assert updates["predicted_per_s"] == plan(f"{table} --ranks 2")["async_updates_per_s"]
    assert dense["predicted_per_s"] == 2 / plan("--parameters 1K --optimizer adamw --ranks 2")["step_seconds"]


def test_wrong_rows_and_foreign_pushes_fail_the_checks(bench, monkeypatch, capsys):
    """Every row is off by one, and each trained model gets one push that the command did not make."""
    rows, create = workloads.initial_rows(), measurement._create

    def create_and_push(client, name, load):
        model = create(client, name, load)
        if load.workload == "updates":
            with client.model(name, rank=0) as worker:
                workloads.update(worker)(np.array([1]), np.ones((1, workloads.DIM), np.float32))
        if load.workload == "dense":
            with client.model(name, rank=0) as worker:
                workloads.dense_step(worker)(None, np.ones(load.parameters, np.float32))
        return model

    monkeypatch.setattr(workloads, "initial_rows", lambda: rows + 1)
    monkeypatch.setattr(measurement, "_create", create_and_push)
    assert bench("--ranks 1") == 1
    out, err = capsys.readouterr()
    assert out.count("FAILED") == 3
    for text in ("lookups returned a wrong row", "pushes, but the servers count", "steps, but the servers count"):
        assert text in err


def test_a_copy_that_is_terminated_does_not_disturb_another(bench, during_the_load, capsys):
    """While one copy runs, a second one starts the same workload and receives SIGTERM. The first passes its check."""
    codes = []

    def second_copy():
        during_the_load(lambda: signal.raise_signal(signal.SIGTERM))
        codes.append(bench(ENDLESS))

    during_the_load(second_copy)
    codes.append(bench("--workloads updates"))
    assert codes == [143, 0]
    assert "belong to another copy of bench" in capsys.readouterr().err


def test_flags_of_other_workloads_get_a_warning(bench, capsys):
    assert bench("--workloads dense") == 0
    assert "--clients has no effect on dense; use --ranks and --parameters" in capsys.readouterr().err


def test_ctrl_c_just_before_the_model_is_created_deletes_it(bench, monkeypatch):
    create = measurement._create

    def interrupt_and_create(*arguments):
        signal.raise_signal(signal.SIGINT)
        return create(*arguments)

    monkeypatch.setattr(measurement, "_create", interrupt_and_create)
    assert bench(ENDLESS) == 130


def test_a_killed_client_process_is_reported(bench, during_the_load, monkeypatch, capsys):
    spawn = processes._spawn

    def spawn_and_kill_later(descriptor):
        process = spawn(descriptor)
        during_the_load(lambda: os.kill(process.pid, signal.SIGKILL))
        return process

    monkeypatch.setattr(processes, "_spawn", spawn_and_kill_later)
    assert bench(ENDLESS) == 1
    assert "a client process was killed by signal 9" in capsys.readouterr().err


def test_an_error_of_a_client_ends_the_run(bench, client, during_the_load, capsys):
    """An operator deletes the model while the workers push."""
    during_the_load(lambda: client.delete(client.models()[0].name, force=True))
    assert bench(ENDLESS) == 1
    assert "another client deleted the model bench-" in capsys.readouterr().err


@pytest.mark.parametrize(("error", "code"), [(Unavailable("no leader"), 69), (KeyboardInterrupt(), 130)])
def test_a_failed_deletion_prints_a_command_that_works(error, code, bench, client, monkeypatch, capsys):
    def fail(*_, **__):
        raise error

    def create_only(client, servers, name, *_, **__):
        workloads.table_model(client, name)

    with monkeypatch.context() as patch:
        patch.setattr(measurement, "measure", create_only)
        patch.setattr(paramserver.Client, "delete", fail)
        assert bench() == code
    assert len(client.models()) == 2
    command = capsys.readouterr().err.partition("to delete it, run:\n")[2].splitlines()[0]
    assert entry.run(shlex.split(command)[1:]) == 0


def test_only_a_later_ctrl_c_skips_the_deletion(monkeypatch):
    request = stop_request.StopRequest()
    monkeypatch.setattr(stop_request, "REPEAT_S", float("inf"))
    request.handle(signal.SIGINT, None)
    request.handle(signal.SIGINT, None)
    monkeypatch.setattr(stop_request, "REPEAT_S", -1)
    request.handle(signal.SIGTERM, None)
    with pytest.raises(KeyboardInterrupt):
        request.handle(signal.SIGINT, None)


def test_invalid_flags_are_reported_together(capsys):
    words = "bench --servers 127.0.0.1:1 --workloads lookup --clients 0 --parameters 2B"
    assert entry.run(words.split()) == 2
    err = capsys.readouterr().err
    for text in ("did you mean lookups?", "--clients '0'", "expected a count from 1 to 1,000M"):
        assert text in err
