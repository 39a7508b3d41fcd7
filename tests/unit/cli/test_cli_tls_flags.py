"""What a command says when it is given only some of the files of TLS."""

from __future__ import annotations

import pytest

from paramserver.cli import codes, entry
from paramserver.net import tls


def test_what_is_missing_is_named_as_flag_and_as_variable(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in tls.ENVIRONMENT:
        monkeypatch.setenv(name, "")  # so that what the command sets is undone
    assert entry.run(["status", "--tls-ca", "ca.crt", "--servers", ""]) == codes.USAGE
    said = capsys.readouterr().err
    assert "--tls-cert (or PARAMSERVER_TLS_CERT) and --tls-key (or PARAMSERVER_TLS_KEY) missing" in said
