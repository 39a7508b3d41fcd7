"""A job survives a pause that outlasts its upload's lease, and a closed run causes no such pause."""

import multiprocessing
import uuid

import pytest
import torch
from torch.utils.data import DataLoader

import paramserver
from paramserver import errors
from paramserver.torch import Run
from paramserver.worker.publish.runs.server_store import ServerShares, ServerStore

STAGES = pytest.mark.parametrize("stage", [(ServerShares, "write"), (ServerStore, "commit")], ids=["write", "commit"])


def before_first_call(monkeypatch, owner, method, action):
    real = getattr(owner, method)

    def call(self, target, *args, **options):
        monkeypatch.setattr(owner, method, real)
        action(target)
        return real(self, target, *args, **options)

    monkeypatch.setattr(owner, method, call)


def expire(run, target):
    """Delete the upload's staging model, as the servers do when its lease expires."""
    store = run._job.destination.store
    staging, _ = store._uploads[target[0]]
    store._calls.call(staging.give_up())


@STAGES
def test_an_expired_upload_is_repeated(stage, servers, monkeypatch, caplog):
    with Run(uuid.uuid4().hex, servers=servers, net=torch.nn.Linear(2, 2)) as run:
        before_first_call(monkeypatch, *stage, lambda target: expire(run, target))
        list(run.steps(1))
        assert run.durable_step == 1
    assert "the servers discarded the upload" in caplog.text


@STAGES
def test_a_run_that_is_deleted_during_an_upload_ends_its_job(stage, servers, monkeypatch):
    name = uuid.uuid4().hex
    with paramserver.connect(servers) as client, Run(name, servers=servers, net=torch.nn.Linear(2, 2)) as run:

        def delete(target):
            expire(run, target)
            client.delete(name, force=True)

        before_first_call(monkeypatch, *stage, delete)
        with pytest.raises(errors.NotFound, match=f"'{name}' was deleted"):
            list(run.steps(1))


def test_a_closed_run_keeps_no_loader_workers(servers):
    """The loop never sees the end of a pass, so only the release of its iterator stops the workers."""
    loader = DataLoader(range(2), num_workers=1)
    others = set(multiprocessing.active_children())

    def train(run):
        for _ in run.epochs(2):
            batches = iter(loader)
            next(batches)
            next(batches)
            assert set(multiprocessing.active_children()) - others

    with Run(uuid.uuid4().hex, servers=servers, net=torch.nn.Linear(2, 2), loader=loader) as run:
        train(run)
    assert set(multiprocessing.active_children()) <= others
