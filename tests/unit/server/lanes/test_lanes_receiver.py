"""The receiver of a push stream reassembles frames, and cuts them to the pace of the link."""

import random
import socket
from contextlib import closing
from dataclasses import replace
from itertools import count
from types import SimpleNamespace

import pytest

from paramserver.model.spec import Mode
from paramserver.net import lanes
from paramserver.server.lanes import receiver
from paramserver.server.lanes.receiver import Pause, RunReceiver
from paramserver.server.shard.machine.info import first_info
from paramserver.wire.runs import Contribution, Run, payload_of, run_header
from tests.unit.server.shard import kit


def run_of(*sizes, **more):
    blocks = [Contribution(crc=at, payload=random.Random(at).randbytes(size)) for at, size in enumerate(sizes)]
    return Run(block=1, step=3, blocks=blocks, plan=b"plan", **more)


def striped_info(**spec):
    """Return a shard with the blocks 1, 3, 5 and 7."""
    return first_info(replace(kit.create_command(kit.model_spec(blocks=8, **spec), first=1, blocks=4), stride=2))


def received(runs, info=None, piece_bytes=1 << 14):
    """Send the runs in pieces, and return what the receiver yields."""
    data = b"".join(b"".join(lanes.framed(run_header(run), *map(payload_of, run.blocks))) for run in runs)
    near, far = socket.socketpair()
    far.setblocking(False)
    found = []
    with closing(near), closing(far):
        for item in RunReceiver(SimpleNamespace(connection=far), info).runs():
            if not isinstance(item, Pause):
                assert item[1] == sum(len(block.payload) for block in item[0].blocks)
                found.append(item[0])
            elif data:
                data = data[near.send(data[:piece_bytes]) :]
            else:
                near.shutdown(socket.SHUT_WR)
    return found


def set_block_time(monkeypatch, seconds):
    monkeypatch.setattr(receiver, "time", SimpleNamespace(monotonic=count(step=seconds).__next__))


@pytest.mark.parametrize("piece_bytes", [7, 1000, 1 << 16])
def test_frames_are_reassembled_however_their_bytes_arrive(piece_bytes):
    runs = [run_of(0), run_of(5, 0, 20_000, 3), run_of(1, position=bytes(20_000)), run_of(4096)]
    assert received(runs, piece_bytes=piece_bytes) == runs


@pytest.mark.parametrize(("block_s", "lengths"), [(0, [4]), (receiver.RUN_S / 1.5, [2, 2]), (1, [1, 1, 1, 1])])
def test_a_slow_frame_is_cut_into_runs_that_follow_the_stride(block_s, lengths, monkeypatch):
    set_block_time(monkeypatch, block_s)
    run = run_of(10, 20, 30, 40, base_version=5)
    pieces = received([run], striped_info())
    assert [len(one.blocks) for one in pieces] == lengths
    assert [one.block for one in pieces] == [1, 3, 5, 7][:: lengths[0]]
    assert [block for one in pieces for block in one.blocks] == run.blocks
    assert [(one.base_version, one.plan) for one in pieces] == [(5, b"plan")] + [(None, b"plan")] * (len(pieces) - 1)


def test_a_frame_is_cut_if_all_ranks_together_would_hold_too_much(monkeypatch):
    set_block_time(monkeypatch, 0)
    monkeypatch.setattr(receiver, "WAITING_BYTES", 200)
    pieces = received([run_of(150, 40, 60, 10)], striped_info(ranks=2))
    assert [len(one.blocks) for one in pieces] == [1, 2, 1]


@pytest.mark.parametrize(("spec", "more"), [({"mode": Mode.ASP}, {}), ({}, {"position": b"here"})])
def test_a_push_that_must_be_one_entry_is_never_cut(spec, more, monkeypatch):
    set_block_time(monkeypatch, 1)
    run = run_of(10, 20, 30, 40, **more)
    assert received([run], striped_info(**spec)) == [run]
