"""Tests when commands reject their TLS flags and variables."""

from __future__ import annotations

from pathlib import Path

import pytest

from paramserver.cli import codes, entry
from paramserver.net import tls


def test_missing_tls_files_are_named_by_flag_and_variable(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """With only --tls-ca, the error names the flags and environment variables for the certificate and key."""
    for name in tls.ENVIRONMENT:
        monkeypatch.setenv(name, "")  # Makes monkeypatch restore the variables that the command sets.
    assert entry.run(["status", "--tls-ca", "ca.crt", "--servers", ""]) == codes.USAGE
    stderr = capsys.readouterr().err
    assert "--tls-cert (or PARAMSERVER_TLS_CERT) and --tls-key (or PARAMSERVER_TLS_KEY) missing" in stderr


def test_a_storage_without_servers_needs_no_certificates(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in tls.ENVIRONMENT:
        monkeypatch.setenv(name, str(tmp_path / "missing"))
    monkeypatch.delenv("PARAMSERVER_SERVERS", raising=False)
    assert entry.run(["model", "list", "--storage", str(tmp_path)]) == codes.OK
