"""`paramserver rehearse` accepts a correct example, and detects edits that leave training state untracked."""

import contextlib
import json
import os
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

import paramserver.torch
from paramserver.cli import main
from paramserver.cli.jobs import rehearse
from paramserver.common.rehearsal import VARIABLE, Agenda
from paramserver.lab.scripts.script import Recording
from paramserver.worker import probe
from paramserver.worker.adapters import run_identity
from tests.adapters.forked.python import python
from tests.adapters.loop_warnings import loop_warnings
from tests.adapters.torch.own import Killed
from tests.sampling import pairs

EXAMPLES = Path(__file__).parents[3] / "examples"
TINY_MODEL = {
    "WIDTH = 128": "WIDTH = 8",
    "HEADS = 4": "HEADS = 2",
    "LAYERS = 2": "LAYERS = 1",
    "CONTEXT = 64": "CONTEXT = 8",
    "BATCH = 8": "BATCH = 2",
}
LOOP, BATCH = "        for step in optimizer", "data[torch.randint(len(data), (BATCH,))]"
OMISSIONS = {
    "The runs agree up to step 6": {},
    "average started from the beginning": {", average=average": ""},
    "scheduler started from the beginning": {"scheduler=scheduler, ": ""},
    "draw started from the beginning": {
        LOOP: f"        draw = torch.Generator()\n{LOOP}",
        "(BATCH,))": "(BATCH,), generator=draw)",
    },
    "such as an iterator": {LOOP: f"        batches = iter(data.split(BATCH))\n{LOOP}", BATCH: "next(batches)"},
    "variable seen": {LOOP: f"        seen = 0\n{LOOP}", BATCH: "data[seen : (seen := seen + BATCH)]"},
    "not deterministic": {"torch.manual_seed(0)": "torch.seed()"},
}
WITH_RUN = {
    "import DistributedOptimizer": "import Run",
    "DistributedOptimizer(both, net, name=options.name) as optimizer": "contextlib.ExitStack() as stack",
    "torch.manual_seed(1 + (optimizer.model.rank or 0))": "optimizer = torch.optim.AdamW(net.parameters())",
    "optimizer.track(": "stack.callback(lambda: run.close()); run = Run(options.name, net=net, optimizer=optimizer, ",
    "Run(options.name, ": "Run(options.name, exact_resume=False, ",  # Run itself would reject a missing scheduler.
    "optimizer.model.steps": "run.steps",
}
ACCEPTING = {"net, name=options.name)": "net, name=options.name, exact_resume=False)"}
PORTS = {"Run": WITH_RUN, "DistributedOptimizer": ACCEPTING}


def test_rehearsal_rejects_a_script_that_connects_to_other_servers(one_server, tmp_path, monkeypatch):
    monkeypatch.setenv(VARIABLE, json.dumps(Agenda(str(tmp_path), 4, [], "another cluster")))
    monkeypatch.setenv("PARAMSERVER_SERVERS", one_server)
    for own in (one_server, [one_server]):
        with pytest.raises(paramserver.errors.FailedPrecondition, match="own servers"):
            paramserver.torch.Run("real", servers=own, values={})
        with pytest.raises(paramserver.errors.FailedPrecondition, match="own servers"):
            paramserver.connect(own)


def test_the_command_passes_an_example(capfd):
    assert main(["rehearse", "--steps", "4", "--", python(), str(EXAMPLES / "pytorch_training/embed_torch.py")]) == 0
    out, err = capfd.readouterr()
    assert "kills at steps 2, 3\nThe runs agree up to step 4" in out
    assert "writes its usual" in err
    assert not loop_warnings(out + err)


@pytest.mark.parametrize(("expected", "port"), pairs(OMISSIONS, PORTS))
def test_rehearsal_detects_untracked_state(one_server, monkeypatch, capsys, caplog, tmp_path, expected, port):
    """Each omission that is planted in the example fails with its own diagnosis. The unmodified example passes.

    The script runs in this process, so that PyTorch loads only once.
    """
    source = (EXAMPLES / "pytorch_training/nanogpt_muon.py").read_text()
    for old, new in {**TINY_MODEL, **OMISSIONS[expected], **PORTS[port]}.items():
        assert old in source
        source = source.replace(old, new)

    def kill(*_):
        raise Killed

    def launch(_values, _title, kills):
        directory = Path(tempfile.mkdtemp(dir=tmp_path))
        monkeypatch.setenv(VARIABLE, json.dumps(Agenda(str(directory), 100, kills, cluster)))
        monkeypatch.setattr(sys, "argv", ["train.py", "--steps", "6", "--name", directory.name])
        for attempt in range(len(kills), -1, -1):
            run_identity._openings.first.clear()
            with pytest.raises(Killed) if attempt else contextlib.nullcontext():
                exec(source, {"__name__": "__main__", "contextlib": contextlib})
        observations = (recording := Recording(directory)).read()
        recording.trace, recording.history = {(one.step, one.rank, "gpt"): one for one in observations[::-1]}, []
        return recording

    with paramserver.connect(one_server) as client:
        cluster = client.cluster

    monkeypatch.setenv("PARAMSERVER_SERVERS", one_server)
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setattr(
        probe, "os", SimpleNamespace(environ=os.environ, getpid=os.getpid, getpgrp=os.getpgrp, kill=kill)
    )
    monkeypatch.setattr(rehearse, "_launch", launch)
    assert main(["rehearse", "--", "train.py"]) == bool(OMISSIONS[expected])
    assert expected in capsys.readouterr().out
    assert not loop_warnings(caplog.text)
