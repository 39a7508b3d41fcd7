"""Training in rounds on real servers, with lost, late and new members (E4 lost-members, E7 listed-rounds)."""

from __future__ import annotations

import json
import re
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import pytest

import paramserver
from paramserver.common.errors import Refusal
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.processes.child import Child
from paramserver.processes.ports import ReservedPorts
from paramserver.wire.frames import PushKind
from paramserver.worker.push.pusher import GroupPusher
from paramserver.worker.types.tensors import Tensors
from tests.compat.archives import unpack
from tests.process.raw_client import LONG_LEASE
from tests.process.small import SMALL

SHAPES = {"w": (300, 100), "b": (7,)}
GRACE_S = 3.0
"""A grace period that puts two members in the same round even if one stalls briefly."""
MEMBER = """
import json, os, sys, time
import numpy as np
import paramserver

servers, number, stop, shapes = sys.argv[1], int(sys.argv[2]), sys.argv[3], json.loads(sys.argv[4])
with paramserver.connect(servers, timeout=120) as client:
    initial = {name: np.zeros(shape, np.float32) for name, shape in shapes.items()}
    mode = paramserver.rounds(grace=0.5)
    optimizer = paramserver.momentum(0.7, 0.9, nesterov=True)
    model = client.model("lm", initial, optimizer=optimizer, mode=mode, initial=initial)
    base = model.join()
    while not os.path.exists(stop):
        delta = {name: 0.1 * (base[name] - number) for name in base}
        done = model.contribute(delta, weight=10 * number).result()
        base = done.weights
        print("round", model.round, base.digest(), sorted(dict(done.members).values()), flush=True)
        time.sleep(0.1)
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    options = ServerOptions(flags=(*SMALL.flags, *LONG_LEASE, "--groups=2"))
    with Cluster(1, folder=tmp_path_factory.mktemp("rounds"), options=options) as running:
        yield running


def seen_by(member: Child) -> dict[int, tuple[str, list[int]]]:
    """Parse the digest and contribution weights of each version from a member's output. Skip incomplete lines."""
    lines = re.findall(r"^round (\d+) (\S+) (\[.*\])$", member.output(), re.MULTILINE)
    return {int(version): (digest, json.loads(weights)) for version, digest, weights in lines}


@pytest.mark.timeout(180)
def test_rounds_continue_after_member_and_leader_die(tmp_path: Path) -> None:
    """A member and the metadata leader are killed, and a new member joins. The members agree on every version, and
    no round is missing from the list.
    """
    stop = tmp_path / "stop"
    with Cluster(folder=tmp_path, options=SMALL) as cluster:

        def start(number: int) -> Child:
            command = [sys.executable, "-c", MEMBER, cluster.endpoints, str(number), str(stop), json.dumps(SHAPES)]
            return cluster.start_child(f"member {number}", command)

        def await_full_round(after: int = 0) -> None:
            weights = [10 * number for number in members]

            def ended() -> bool:
                assert all(process.running for process in members.values()), [
                    process.last_words() for process in members.values()
                ]
                each = [
                    {at for at, (_, counted_weights) in seen_by(process).items() if counted_weights == weights}
                    for process in members.values()
                ]
                return any(at > after for at in set.intersection(*each))

            cluster.wait_for(ended, f"a round of members {list(members)}", 60.0, poll_s=0.1)

        members = {number: start(number) for number in (1, 2, 3)}
        await_full_round()
        members.pop(3).kill()
        await_full_round(after=max(max(seen_by(process)) for process in members.values()) + 2)
        cluster.kill(cluster.leader_of(0))
        members[4] = start(4)
        await_full_round()
        stop.touch()
        digests: dict[int, str] = {}
        for member in members.values():
            assert member.wait(60.0) == 0, member.last_words()
            for version, (digest, _) in seen_by(member).items():
                assert digests.setdefault(version, digest) == digest, f"members differ at version {version}"
        last = max(digests)
        with paramserver.connect(cluster.endpoints) as client:
            rounds = client.rounds("lm")
            assert client.model("lm").pull(consistency=paramserver.LINEARIZABLE).digest() == digests[last]
    assert [round_record.round for round_record in rounds] == sorted(round_record.round for round_record in rounds)
    assert {round_record.round for round_record in rounds} == set(range(last))
    weights = [{member.weight for member in round_record.members} for round_record in rounds]
    assert {10, 20, 30} in weights, "no round had the three original members"
    assert any(30 not in round_weights and 40 in round_weights for round_weights in weights), (
        "member 4 never replaced member 3"
    )


@pytest.mark.timeout(60)
def test_round_waits_for_min_workers_and_reports_why(cluster: Cluster) -> None:
    """With `min_workers=2`, a lone contribution waits. The round completes with a weighted mean after a second
    joins.
    """
    zeros = {"w": np.zeros(9, np.float32)}
    mode = paramserver.rounds(min_workers=2, grace=0)
    with paramserver.connect(next(iter(cluster.addresses.values()))) as client:
        first = client.model("enough", zeros, optimizer=paramserver.sgd(1.0), mode=mode, initial=zeros)
        base = first.join()
        done = first.contribute({"w": base["w"] + 1}, weight=3)
        cluster.wait_for(lambda: "at least 2" in first.why(), "the reason for waiting", 10.0)
        assert client.rounds("enough") == []
        with pytest.raises(paramserver.errors.FailedPrecondition, match="still in flight"):
            first.contribute(base)
        second = client.model("enough")
        second.contribute({"w": second.join()["w"] - 1}, weight=1).result()
        result = done.result()
    assert result.counted
    assert dict(result.members) == {0: 3, 1: 1}
    assert result.round == 1
    assert np.array_equal(result.weights["w"], np.full(9, -0.5, np.float32))


@pytest.mark.timeout(90)
def test_round_completes_without_member_that_cannot_push(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A member reaches the metadata group but no data group. It does not count, and it still gets the new weights."""
    address = next(iter(cluster.addresses.values()))
    zeros = {"w": np.zeros(9, np.float32)}
    mode = paramserver.rounds(grace=0.5)
    with paramserver.connect(address) as client, paramserver.connect(address) as other:
        healthy = client.model("cut off", zeros, optimizer=paramserver.sgd(1.0), mode=mode, initial=zeros)
        cut_off = other.model("cut off")
        healthy.join()
        cut_off.join()

        def push(*_: object) -> NoReturn:
            raise Refusal.from_detail("UNAVAILABLE", "no way", None)

        with monkeypatch.context() as patched:
            patched.setattr(cut_off._engine.reader.network, "push", push)
            late = cut_off.contribute({"w": zeros["w"] + 5}, timeout=60)
            counted = healthy.contribute({"w": zeros["w"] + 1}, timeout=60).result()
        missed = late.result()
    assert counted.counted
    assert not missed.counted
    assert dict(missed.members) == {0: 1}
    assert np.array_equal(missed.weights["w"], zeros["w"] - 1)


@pytest.mark.timeout(90)
def test_member_that_starts_mid_round_aligns_with_others(cluster: Cluster) -> None:
    """A late member is held until the current round ends, and it counts in the next round.

    Otherwise, if local steps outlast the grace period, a member that is half a round late would never count.
    """
    zeros = {"w": np.zeros(9, np.float32)}
    address = next(iter(cluster.addresses.values()))
    with paramserver.connect(address) as client, paramserver.connect(address) as other:
        mode = paramserver.rounds(grace=GRACE_S)
        first = client.model("middle", zeros, optimizer=paramserver.sgd(1.0), mode=mode, initial=zeros)
        second = other.model("middle")
        first.join()
        second.join()
        assert dict(first.contribute(zeros).result().members) == {0: 1}
        # Simulate local steps. A late member is held at most this long, which must cover the code up to `ended`.
        time.sleep(GRACE_S + 7.0)
        assert first.contribute(zeros).result().round == 2
        time.sleep(GRACE_S + 0.2)
        late = second.contribute(zeros, timeout=60)
        cluster.wait_for(lambda: late.done() or "without this member" in second.why(), "the member to be late", 10.0)
        hurried = client.model("middle")
        hurried.join()  # This member has no time to wait, so it gets the current weights.
        engine: Any = hurried._engine
        engine.step = 1
        contribution = engine.contribute(PushKind.GRADIENT, zeros["w"], 1, Tensors(engine.layout), patience_s=0.0)
        assert hurried._calls.result(hurried._calls.start(contribution, 60.0, "hurried")).step == 2
        assert not late.done()
        hurried.leave()
        ended = first.contribute(zeros, timeout=60).result()
        assert (late.result().counted, late.result().round) == (False, ended.round)
        both = [member.contribute(zeros, timeout=60) for member in (second, first)]
        assert [future.result().counted for future in both] == [True, True]


@pytest.mark.timeout(90)
def test_replay_is_exact_for_round_that_lost_member_midway(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A member's contribution reaches only half of the blocks. The list records both rosters, and replaying it gives
    the same digest (E7 listed-rounds).
    """
    zeros = {"w": np.zeros(4000, np.float32)}
    optimizer, mode = paramserver.momentum(0.7, 0.9, nesterov=True), paramserver.rounds(grace=GRACE_S)
    spec = paramserver.Spec(zeros, optimizer, mode=mode, block_bytes=4096)

    def delta(base: paramserver.Tensors, member: int) -> dict[str, np.ndarray]:
        return {"w": np.float32(0.3) * (base["w"] - np.float32(member + 1) / 7)}

    def contributions(*members: paramserver.Model) -> list[paramserver.Contributed]:
        """Run one round with a different weight per member. A member that cannot push is late."""
        futures = [
            member.contribute(delta(member.pull(), member.rank or 0), weight=3 + (member.rank or 0))
            for member in members
        ]
        return [future.result(timeout=60) for future in futures]

    address = next(iter(cluster.addresses.values()))
    with paramserver.connect(address) as client, paramserver.connect(address) as other:
        healthy, cut_off = client.model("half way", spec, initial=zeros), other.model("half way")
        healthy.join()
        cut_off.join()
        contributions(healthy, cut_off)
        stream, unreachable = GroupPusher._stream, cut_off.groups[-1]

        async def broken(self: GroupPusher, *way: Any) -> None:
            if self._owner is cut_off._engine.streams and self.group == unreachable:
                raise Refusal.from_detail("UNAVAILABLE", "no way", None)
            await stream(self, *way)

        with monkeypatch.context() as patched:
            patched.setattr(GroupPusher, "_stream", broken)
            patched.setattr("paramserver.worker.push.rounds.CUT_OFF_S", 0.5)
            contributions(healthy, cut_off)
        contributions(healthy, cut_off)
        rounds, digest = client.rounds("half way"), healthy.pull().digest()
    with_both, alone = (round_record for round_record in rounds if round_record.round == 1)
    assert [len(result.members) for result in (with_both, alone)] == [2, 1]
    assert (with_both.blocks, alone.blocks) == (((0, 2),), ((2, 2),))
    assert paramserver.replay(spec, zeros, rounds, delta).digest() == digest
    last_ones = [replace(round_record, blocks=None) for round_record in rounds if round_record is not with_both]
    assert paramserver.replay(spec, zeros, last_ones, delta).digest() != digest
    written = json.loads(json.dumps([asdict(round_record) for round_record in rounds]))
    assert paramserver.replay(spec, zeros, written, delta).digest() == digest


def test_rounds_resume_from_stored_directory(tmp_path: Path) -> None:
    """A server opens a stored directory with two completed rounds. A third round and an elastic model's step
    succeed.
    """
    unpack(Path(__file__).parents[1] / "compat/folder-rounds.tar.xz", tmp_path)
    ports = ReservedPorts(1)
    address = f"{ports.host}:{ports.numbers[0]}"
    command = [sys.executable, "-m", "paramserver", "server", "--node", "1", "--members", f"1={address}"]
    server = Child("stored", [*command, "--data-dir", str(tmp_path / "1"), *SMALL.flags], tmp_path / "log")
    server.start()
    try:
        with paramserver.connect(address, timeout=60) as client, paramserver.connect(address) as other:
            first, second = client.model("rounds"), other.model("rounds")
            base = first.join()
            assert (first.round, base["w"].tolist()) == (2, [-3.25] * 4)
            second.join()
            done = first.contribute(base, weight=3)
            second.contribute(base).result()
            assert done.result().round == 3
            weights = [[member.weight for member in round_.members] for round_ in client.rounds("rounds")]
            assert weights == [[30, 10], [30, 10], [3, 1]]
            elastic = client.model("elastic", rank=3)
            assert elastic.push_pull({"w": np.ones(4)}).result()["w"].tolist() == [-2.0] * 4
    finally:
        server.kill()
        ports.close()
