"""A framework that is too old gets one error at import, and the extras never replace a supported version."""

from __future__ import annotations

import os
import subprocess
import sys
import tomllib
import types
from pathlib import Path

import pytest

from paramserver.worker.adapters import versions

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("module", ["torch", "transformers", "lightning"])
def test_an_old_pytorch_is_named_before_anything_else_fails(tmp_path, module):
    """With a mock PyTorch 2.1, importing an adapter raises one error that gives the required and installed versions."""
    (tmp_path / "torch.py").write_text("__version__ = '2.1.2+cu118'")
    command, environment = [sys.executable, "-c", f"import paramserver.{module}"], {"PYTHONPATH": f"{tmp_path}:{ROOT}"}
    error = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True).stderr
    assert error.count("Traceback") == 1
    assert f"paramserver.{module} needs torch 2.9 or later, but 2.1.2+cu118 is installed" in error


def test_versions_are_compared_as_numbers(monkeypatch):
    monkeypatch.setitem(sys.modules, "library", types.SimpleNamespace(__version__="2.10.0a0+git"))
    monkeypatch.setitem(versions.OLDEST, "library", "2.9")
    versions.require("this", "library")
    versions.OLDEST["library"] = "2.11"
    with pytest.raises(ImportError, match=r"library 2\.11 or later"):
        versions.require("this", "library")


def test_extras_require_the_oldest_supported_versions_without_caps():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    listed = {requirement for name in ("torch", "transformers", "lightning") for requirement in extras[name]} - {
        "paramserver[torch]"
    }
    assert listed == {f"{package}>={version}" for package, version in versions.OLDEST.items()}
