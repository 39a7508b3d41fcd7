"""The example of the tutorial on online learning, with real servers and workers."""

import json
import random
import re
import shlex
import sys
from pathlib import Path

import pytest

import paramserver
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.processes.ports import ReservedPorts
from tests.process.serving_helpers import await_ready, post_predict
from tests.process.small import SMALL
from tests.process.timeouts import CALM

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples" / "online_learning" / "clicks.py"
DIES_IN_A_PUSH = """
import os, runpy, sys
from paramserver.worker.push.shard_push import ShardPush

run_from, handle, fatal = ShardPush.run_from, ShardPush.handle, []

def only_to_the_first_group(self, *at):
    if not fatal and os.path.exists(os.environ["DIE"]):
        fatal.append(self.step + 1)
    return None if self.blocks.position and self.step in fatal else run_from(self, *at)

def die_when_applied(self, frame):
    if self.step in fatal:
        os.remove(os.environ["DIE"])
        os.kill(os.getpid(), 9)
    return handle(self, frame)

ShardPush.run_from, ShardPush.handle = only_to_the_first_group, die_when_applied
sys.argv.pop(0)
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""Runs a script. Once the file `DIE` exists, the process kills itself when one data group has applied its push."""


def test_tutorial_works_as_written(tmp_path):
    """The test runs the page's commands with fewer events. The export predicts what the live model predicts."""
    page = (ROOT / "docs" / "tutorial-online.md").read_text()
    lines = [line for block in re.findall(r"```sh\n(.*?)```", page, re.DOTALL) for line in block.splitlines()]
    events = re.search(r"-d '(.*?)'", page)[1]
    with Cluster(1, options=ServerOptions(flags=(*SMALL.flags, *CALM))) as cluster, ReservedPorts(2) as ports:
        names = {"paramserver": [sys.executable, "-m", "paramserver"], "python": [sys.executable]}
        names |= {name: [str(tmp_path / name)] for name in ("stream", "clicks.safetensors")}
        names |= {"clicks.py": [str(EXAMPLE)], "100000": ["3000"], "--follow": [], "&": []}

        def start(text, *more):
            words = shlex.split(next(line for line in lines if text in line))
            command = [part for word in words for part in names.get(word, [word])]
            environment = {"PARAMSERVER_SERVERS": cluster.endpoints, "PYTHONPATH": str(EXAMPLE.parent)}
            return cluster.start_child(text.strip("-"), [*command, *more], environment)

        def run(text):
            child = start(text)
            assert child.wait(100) == 0, child.output()
            return child.output()

        run("produce")
        run("train")
        run("produce")
        assert "set l1=20.0 for weights instead of 1.0, ranks=3" in run("--l1")
        assert "6000 events in the stream, 6000 counted, 0 sites differ" in run("check")
        run("model export")
        live, fixed = ports.numbers
        await_ready(
            start("serve clicks --module", "--listen", f"127.0.0.1:{live}"),
            start("--weights", "--listen", f"127.0.0.1:{fixed}"),
        )
        (status, first), (_, second) = post_predict(live, events), post_predict(fixed, events)
        assert (status, len(first["predictions"])) == (200, len(json.loads(events)))
        assert first["predictions"] == second["predictions"]


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_a_million_events_count_once_through_twenty_kills(tmp_path):
    """Four workers count. Eight die in the middle of a push, six at a random moment, and six servers die."""
    stream, source = tmp_path / "stream", random.Random(1)
    with Cluster(options=SMALL) as cluster, paramserver.connect(cluster.endpoints, timeout=300) as client:
        servers = {"PARAMSERVER_SERVERS": cluster.endpoints}

        def clicks(*words):
            child = cluster.start_child(words[0], [sys.executable, str(EXAMPLE), *words, str(stream)], servers)
            assert child.wait(300) == 0, child.output()
            return child.output()

        def worker(rank):
            own = {"RANK": str(rank), "WORLD_SIZE": "4", "DIE": str(tmp_path / f"die{rank}")}
            own["PARAMSERVER_SESSION"] = str(tmp_path / f"session{rank}")
            command = [sys.executable, "-c", DIES_IN_A_PUSH, str(EXAMPLE), "train", str(stream)]
            return cluster.start_child(f"worker {rank}", command, servers | own)

        def await_pushes(count):
            cluster.wait_for(lambda: reader.totals().pushes >= count or None, f"{count} pushes", 300)

        def is_half(rank):
            blocks = reader._calls.result(reader._calls.start(reader._reader.block_states(), None, "clocks"))
            return len({one.clocks[rank] for one in blocks.values()}) > 1

        clicks("produce", "--events", "1000000")
        workers, halves = [worker(rank) for rank in range(4)], 0
        cluster.wait_for(lambda: client.models() or None, "the model", 300)
        reader = client.model("clicks")
        for number, kind in enumerate(source.sample(["push"] * 8 + ["worker"] * 6 + ["server"] * 6, 20), 1):
            await_pushes(100 * number)
            victim = workers[rank := number % 4]
            if kind == "server":
                cluster.kill(node := cluster.leader_of(source.choice(reader.groups)))
                cluster.restart(node)
                continue
            if kind == "push":
                (tmp_path / f"die{rank}").touch()
                assert victim.wait(300) == -9
                halves += is_half(rank)
            else:
                assert victim.running
                victim.kill()
            victim.start()
        assert [one.wait(600) for one in workers] == [0] * 4
        print(result := clicks("check"), f"{halves} half pushes")
        assert "1000000 events in the stream, 1000000 counted, 0 sites differ" in result
        assert halves == 8
