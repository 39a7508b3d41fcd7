"""Simulates a new script process for the code that distinguishes restarts from new runs."""

import sys
from pathlib import Path

from paramserver.worker.adapters import run_identity


def new_process(monkeypatch, *arguments):
    monkeypatch.setattr(run_identity, "_openings", run_identity._Openings())
    monkeypatch.setattr(sys.modules["__main__"], "__file__", str(Path(__file__).with_name("train.py")), raising=False)
    monkeypatch.setattr(sys, "argv", ["train.py", *arguments])
