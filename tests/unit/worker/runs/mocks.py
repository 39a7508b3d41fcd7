"""Tiny versions, a mock of the servers, and faults of the storage, for testing the real store without PyTorch."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import threading
from dataclasses import asdict
from types import SimpleNamespace

import numpy as np

from paramserver import errors
from paramserver.common.checksum import digest
from paramserver.worker.publish.runs import opening
from paramserver.worker.publish.runs.history import Version
from paramserver.worker.publish.runs.kept import Kept
from paramserver.worker.publish.runs.manifest import Manifest, framed
from paramserver.worker.publish.runs.reader import FileReader
from paramserver.worker.publish.runs.storage import Storage
from paramserver.worker.publish.runs.store import BlockingCalls

LOOP = asyncio.new_event_loop()


class Killed(BaseException):
    """The process ends here."""


def version_of(step, value):
    """Return the manifest and the two blocks of a version, which two ranks write."""
    blocks = np.array([[step], [value]], np.int64).view(np.uint8)
    return Manifest(step, {}, None, [], {}, 8, [digest([one.data]).hex() for one in blocks]), blocks


def contents(files, version):
    """Return the step and the value that a version's files have."""
    return tuple(int(one.view(np.int64)[0]) for one in FileReader(files, version)._read([0, 1]).values())


def upload(store, step, value, names=(), metric=None, **options):
    """Store a version as a job does, and return its path."""
    manifest, blocks = version_of(step, value)
    target, shares = store.begin(manifest), opening.shares_at(None, store.address)
    try:
        shares.write(target, 0, blocks[0], manifest)
        shares.write(target, 1, blocks[1], None)
        store.commit(target, manifest, names, metric, **options)
    except errors.ParameterServerError:
        store.abandon(target)
        raise
    store.tidy()
    return target


def old_run(location, directory, steps, listed=None):
    """Write a run as release 0.6.0 did, whose file lists only the first `listed` steps. Return the servers' list."""
    (files := Storage(location, directory)).make()
    versions = []
    for step in steps:
        (manifest, blocks), path = version_of(step, -step), f"{step}-1-{step:08x}"
        files.write(f"{path}/share-0", blocks.tobytes())
        files.write(f"{path}/manifest", manifest.to_bytes())
        versions.append(asdict(Version(step, manifest.size, 1.0, digest([manifest.to_bytes()]).hex(), path)))
        del versions[-1]["resumable"]
        fields = {"format": 2, "location": location, "directory": directory, "number": step, "rollbacks": 0}
        fields["versions"] = json.loads(json.dumps(versions))
        if len(versions) == (listed or len(steps)):
            files.write(f"history-{step}", framed(fields))
    return fields


class Servers:
    """What a cluster knows about runs in files. It also stands in for a client."""

    def __init__(self):
        self.lists, self.leases = {}, {}

    def kept(self, name):
        history = self.lists.get(name)
        return Kept(name, history.versions, history, published=("list",), local=True) if history else Kept(name)

    def describe(self, name):
        raise errors.NotFound(name)

    def delete(self, name, **_):
        self.lists.pop(name)
        self.leases.pop(name, None)


class Lease:
    """Replaces `ServerStore`. The previous holder's lease has always expired."""

    def __init__(self, calls, name, keep):
        self._servers, self._name, self.kept = calls.client, name, calls.client.kept(name)
        self.versions, self.number = self.kept.versions, self.kept.history.number if self.kept.history else 0
        self._servers.leases[name] = self

    def check_lease(self):
        if self._servers.leases.get(self._name) is not self:
            raise errors.RankTaken("another job holds the lease")

    def report(self, history):
        self.check_lease()
        self._servers.lists[self._name], self.number = history, history.number

    def close(self):
        pass


class MockLink(BlockingCalls):
    to = property(lambda self: self.client)

    def __init__(self, servers=None):
        super().__init__(servers, 1)

    def call(self, work, timeout=None):
        return LOOP.run_until_complete(work)


def install(monkeypatch):
    """Mock the servers, and return the faults of the storage.

    `free` is the number of files that still fit. `countdown` counts the moments before and after each operation, and
    `fault` is called when it reaches 0. `changes` counts writes and deletions, each of which empties `readings`.
    """
    faults, do, write = SimpleNamespace(free=None, countdown=-1, fault=None), Storage._do, Storage.write
    faults.changes, faults.readings = 0, {}

    async def on_servers(servers, name):
        if name not in servers.lists:
            raise errors.NotFound(name)
        return servers.kept(name)

    def moment():
        if threading.current_thread() is threading.main_thread():
            faults.countdown -= 1
            if faults.countdown == -1:
                faults.fault()

    def faulty_do(files, verb, name, work):
        def faulty(path):
            moment()
            if faults.free == 0 and verb == "write":
                raise OSError(errno.ENOSPC, "No space left on device")
            if verb in ("write", "delete"):
                faults.changes += 1
                faults.readings.clear()
            result = work(path)
            if faults.free is not None:
                faults.free += {"write": -1, "delete": 1}.get(verb, 0)
            moment()
            return result

        return do(files, verb, name, faulty)

    def torn_write(files, name, data, *progress):
        if faults.countdown == 1 and faults.fault is kill and "://" not in files.url:
            data = bytes(data)[: len(data) // 2]
        write(files, name, data, *progress)

    monkeypatch.delenv("PARAMSERVER_STORAGE", raising=False)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(opening, "ServerStore", Lease)
    monkeypatch.setattr(Kept, "on_servers", on_servers)
    monkeypatch.setattr(Storage, "_do", faulty_do)
    monkeypatch.setattr(Storage, "write", torn_write)
    return faults


def kill():
    raise Killed


def fail():
    raise OSError(errno.EIO, "Input/output error")
