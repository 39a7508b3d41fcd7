"""Readers never see an edit that a change or a division discards (T13 readers-follow)."""

import asyncio
import contextlib
import random

import numpy as np
import pytest

import paramserver
from paramserver.errors import FailedPrecondition
from paramserver.lab.simulation.unattended.programs import sleep, wait_until
from paramserver.wire.methods import Method
from paramserver.worker.cluster.leader_calls import LeaderCalls
from paramserver.worker.tables.edits import RowEditor
from tests.process.changes_helpers import NAMES, day
from tests.simulation.seeds import new_seeds

KEYS = np.arange(30)
STALLS_S = (0, 0, 0.3, 1)


def stall_calls(monkeypatch, stall):
    """Await `stall(method, request)` before each call to a leader."""
    call = LeaderCalls.call

    async def stalling(calls, method, request, *arguments, **options):
        await stall(method, request)
        return await call(calls, method, request, *arguments, **options)

    monkeypatch.setattr(LeaderCalls, "call", stalling)


async def until(condition):
    while not condition():  # noqa: ASYNC110 (the condition changes in another client's event loop)
        await asyncio.sleep(0.01)


def table_of_ones(client):
    day(client, name := next(NAMES))
    client.model(name).tables["user"].write(KEYS, np.ones((len(KEYS), 2)))
    return name


def stored_keys(handle):
    return set(KEYS[handle.tables["user"].lookup(KEYS, consistency=paramserver.LINEARIZABLE)[:, 0] != 0].tolist())


@pytest.mark.parametrize("begins", ["and stalls in its find", "and stalls in its edit", "after the last check"])
@pytest.mark.parametrize("ends", ["switches", "fails"])
def test_a_deletion_waits_for_the_end_of_a_division(cluster, client, monkeypatch, begins, ends):
    """The deletion reaches the groups after the division has checked for edits, and before it switches to its copy."""
    name, reached = table_of_ones(client), set()
    reader, table = client.model(name), client.model(name).tables["user"]

    async def stall(method, request):
        is_finding = method is Method.FIND_ROWS and request.hashes and begins == "and stalls in its find"
        if is_finding or (method is Method.EDIT_ROWS and request.edit.page):
            reached.add("sending")
            await until(lambda: "switching" in reached)
        elif method is Method.OPEN_MODEL:
            reached.add("switching")
            await asyncio.sleep(2)
            if ends == "fails":
                raise FailedPrecondition("the division is interrupted")

    stall_calls(monkeypatch, stall)
    if begins != "after the last check":
        deleting = cluster.start_thread(table.delete, KEYS)
        assert wait_until(lambda: "sending" in reached, 60)
    dividing = cluster.start_thread(client.divide, name)
    assert wait_until(lambda: "switching" in reached, 60)
    if begins == "after the last check":
        deleting = cluster.start_thread(table.delete, KEYS)
    sleep(1)
    assert len(stored_keys(reader)) == len(KEYS)

    if ends == "switches":
        dividing.result()
        with pytest.raises(FailedPrecondition, match="its tables were divided"):
            deleting.result()
        assert len(stored_keys(reader)) == len(KEYS)
    else:
        with pytest.raises(FailedPrecondition, match="is interrupted"):
            dividing.result()
        assert (deleting.result(), stored_keys(reader)) == (len(KEYS), set())


def test_a_deletion_whose_retry_meets_a_fence_still_counts_its_rows(client, monkeypatch):
    """A part has applied the deletion, but its response was lost, and a change that then fails has fenced the part."""
    table, edit, lost = client.model(table_of_ones(client)).tables["user"], RowEditor._edit, []

    async def losing_a_response(editor, model, part, **fields):
        if not lost:
            lost.append(part)
            await edit(editor, model, part, **fields)
            await editor.fence(model)
        return await edit(editor, model, part, **fields)

    monkeypatch.setattr(RowEditor, "_edit", losing_a_response)
    assert table.delete(KEYS) == len(KEYS)


@pytest.mark.parametrize("seed", new_seeds("edits during changes"))
def test_no_deleted_row_returns_if_calls_stall_at_random(cluster, client, monkeypatch, seed):
    name, source, deleted = table_of_ones(client), random.Random(seed), set()
    reader, keys = client.model(name), KEYS.tolist()

    async def stall(method, _request):
        if method in (Method.EDIT_ROWS, Method.OPEN_MODEL):
            await asyncio.sleep(source.choice(STALLS_S))

    def delete():
        while keys:
            key = keys.pop()
            with contextlib.suppress(FailedPrecondition):
                client.model(name).tables["user"].delete([key])
                deleted.add(key)
            sleep(source.uniform(0, 2))

    def divide():
        while keys:
            with contextlib.suppress(FailedPrecondition):
                client.divide(name)
            sleep(source.uniform(0, 2))

    stall_calls(monkeypatch, stall)
    operators, possible = [cluster.start_thread(work) for work in (delete, divide)], set(KEYS.tolist())
    while not all(one.done() for one in operators):
        possible -= deleted
        stored = stored_keys(reader)
        assert stored <= possible, "a deleted row has returned"
        possible = stored
        sleep(0.2)
    assert [one.result() for one in operators] == [None, None]
    client.divide(name)
    assert stored_keys(reader) <= possible - deleted
