"""`paramserver.rank()` and `paramserver.ranks()` read what a launcher has set."""

import os

import pytest

import paramserver
from paramserver import errors

LAUNCH = {"PARAMSERVER_RANK": "1", "PARAMSERVER_RANKS": "3"}
TORCHRUN = {"RANK": "2", "WORLD_SIZE": "4"}
SRUN = {"SLURM_PROCID": "5", "SLURM_NTASKS": "8", "SLURM_STEP_NUM_TASKS": "6"}
CASES = {
    "no launcher": ({}, (0, 1)),
    "launch": (LAUNCH, (1, 3)),
    "torchrun": (TORCHRUN, (2, 4)),
    "srun": (SRUN, (5, 6)),
    "a batch script without srun": ({"SLURM_PROCID": "0", "SLURM_NTASKS": "8"}, (0, 1)),
    "torchrun under srun": (SRUN | TORCHRUN, (2, 4)),
    "launch under srun": (SRUN | TORCHRUN | LAUNCH, (1, 3)),
}


@pytest.mark.parametrize("case", CASES)
def test_launch_precedes_torchrun_which_precedes_srun(monkeypatch, case):
    environment, expected = CASES[case]
    monkeypatch.setattr(os, "environ", environment)
    assert (paramserver.rank(), paramserver.ranks()) == expected


@pytest.mark.parametrize(("own", "count"), [("x", "2"), ("2", "2"), ("-1", "2"), ("1", ""), ("", "2")])
def test_invalid_variables_are_named(monkeypatch, own, count):
    monkeypatch.setattr(os, "environ", {"RANK": own, "WORLD_SIZE": count})
    with pytest.raises(errors.InvalidArgument, match=f"RANK='{own}' and WORLD_SIZE='{count}'"):
        paramserver.rank()
