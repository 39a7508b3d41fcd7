"""Tests the error for an incomplete set of TLS flags."""

from __future__ import annotations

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
