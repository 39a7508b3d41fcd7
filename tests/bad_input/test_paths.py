"""Commands handle wrong and unusual paths, and report the cause instead of an internal error."""

from __future__ import annotations

import gc
import os
import re
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from paramserver.cli import codes, entry, flags, output
from paramserver.lab.lines import SocketFolder

CASES = {
    "worker --data": (("worker", "--steps", "1", "--data", "FILE"), "not a data set in a supported format"),
    "record in a folder": (("worker", "--steps", "1", "--record", "FOLDER"), "FOLDER: Is a directory"),
    "launch --session-dir": (("launch", "--session-dir", "FILE", "--", "true"), "is a file,"),
    "launch --log-dir": (("launch", "--log-dir", "FILE/x", "--", "true"), "Not a directory"),
    "demo --folder": (("demo", "--folder", "FILE"), "is a file,"),
    "chaos --out": (("chaos", "run", "--out", "FILE"), "is a file,"),
    "chaos --out too long": (("chaos", "run", "--out", "x" * 300), "File name too long"),
    "chaos --plan": (("chaos", "run", "--plan", "FOLDER"), "is a (folder|directory)"),
    "chaos report": (("chaos", "report", "FOLDER", "--html", "x.html"), "is a (folder|directory)"),
    "wal dump": (("wal", "dump", "FILE"), "is a file,"),
    "wal verify": (("wal", "verify", "FILE"), "is a file,"),
    "wal accept-loss": (("wal", "accept-loss", "--data-dir", "FILE", "--group", "1"), "is a file,"),
    "model save": (("model", "save", "m", "FOLDER"), "is a (folder|directory)"),
    "model load": (("model", "load", "missing.npz"), "does not exist"),
    "weights publish": (("weights", "publish", "FOLDER"), "is a (folder|directory)"),
    "weights mirror": (("weights", "mirror", "m", "FILE"), "is a file,"),
    "weights mirror to nothing": (("weights", "mirror", "m", ""), "expected a non-empty value"),
    "worker --session": (("worker", "--session", "FOLDER"), "is a (folder|directory)"),
    "certs create": (("certs", "create", "FILE", "--hosts", "a"), "is a file,"),
    "server --check-config": (
        ("server", "--check-config", "--node", "1", "--members", "1=127.0.0.1:1", "--data-dir", "FILE/1"),
        "--data-dir FILE: is a file,",
    ),
    "snapshot verify": (("snapshot", "verify", "FILE"), "is a file,"),
}


@pytest.mark.parametrize(("args", "message"), CASES.values(), ids=CASES.keys())
def test_unusable_path_is_a_usage_error(
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    args: tuple[str, ...],
    message: str,
) -> None:
    """A command gets an unusable path, such as a file instead of a directory. It prints the cause and creates
    nothing.
    """
    monkeypatch.setenv("PARAMSERVER_SERVERS", "127.0.0.1:1")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "FILE").write_text("x")
    (tmp_path / "FOLDER").mkdir()
    assert entry.run(args) == codes.USAGE
    stderr = capsys.readouterr().err
    assert re.search(message, stderr)
    assert "is a bug" not in stderr
    assert sorted(os.listdir(tmp_path)) == ["FILE", "FOLDER"]


@pytest.mark.parametrize(
    ("error", "code", "message"),
    [
        (PermissionError(13, "Permission denied", "/x/plan"), codes.CHECK_FAILED, "/x/plan: Permission denied"),
        (OSError(28, "No space left on device", "/x/a"), codes.CHECK_FAILED, "no space left: /x/a"),
        (OSError(9, "Bad file descriptor"), codes.INTERNAL, "is a bug in paramserver"),
    ],
)
def test_os_error_for_path_is_not_reported_as_bug(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, error: OSError, code: int, message: str
) -> None:
    """Permission and disk-full errors are printed with their path. A bad file descriptor is reported as a bug."""

    def raise_error(args: list[str]) -> int:
        raise error

    monkeypatch.setattr(entry, "dispatch", raise_error)
    monkeypatch.setattr(output, "drop", lambda stream: None)
    assert entry.run(["status"]) == code
    assert message in capsys.readouterr().err


def test_socket_binds_in_directory_with_non_utf8_name(tmp_path: Path) -> None:
    directory = tmp_path / os.fsdecode(b"Z\xfcrich")
    directory.mkdir()
    sockets = SocketFolder(directory)
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(sockets.path("a"))
    sockets.close()


def test_ctrl_c_after_creating_socket_directory_removes_it(tmp_path, monkeypatch):
    """KeyboardInterrupt is raised right after `mkdir` of a temporary socket directory. No directory remains."""
    mkdir = os.mkdir

    def interrupted(*arguments):
        mkdir(*arguments)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(tempfile, "tempdir", str(tmp_path))
        patch.setattr(os, "mkdir", interrupted)
        with pytest.raises(KeyboardInterrupt):
            SocketFolder(tmp_path / ("long" * 30))
    gc.collect()
    assert list(tmp_path.iterdir()) == []


def test_every_path_flag_uses_path_converter() -> None:
    """Path flags use `flags.path`, which expands `~` and rejects the empty string that an unset variable produces."""
    for command in entry.COMMANDS:
        for flag in entry.module_of(command).FLAGS:
            if (flag.metavar or flag.name) in ("PATH", "FILE", "DIR", "FOLDER", "DATA_DIR", "RESULT"):
                assert flag.convert is flags.path, f"{command.name} {flag.name}"


def test_non_ascii_path_is_encoded_as_utf8_in_c_locale() -> None:
    code = "import os; from paramserver.cli import flags; print(os.fsencode(flags.path('gr\\xf6\\xdfe')))"
    locale = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    result = subprocess.run([sys.executable, "-c", code], env=os.environ | locale, capture_output=True, text=True)
    assert result.stdout.strip() == repr("größe".encode()), result.stderr


def test_long_list_of_config_problems_is_truncated(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """A file has 500 unknown keys. The server prints 12 lines, including the number of omitted problems."""
    keys = ["node = 1", 'members = "1=127.0.0.1:1"', 'data-dir = "d"', *(f"key{at} = 1" for at in range(500))]
    (tmp_path / "node.toml").write_text("\n".join(keys))
    assert entry.run(["server", "--config", str(tmp_path / "node.toml")]) == codes.USAGE
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == 12
    assert lines[-2] == "paramserver: and 490 more problems"


@pytest.mark.parametrize("command", ["wal verify", "wal dump", "snapshot verify"])
def test_the_data_directory_is_an_argument_or_a_flag(
    command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for words, problem in (
        (f"--data-dir {tmp_path}", "is not a data directory"),
        (f"{tmp_path} --data-dir {tmp_path}", "choose one"),
        ("", "DATA_DIR is missing"),
    ):
        assert entry.run(f"{command} {words}".split()) == 2
        assert problem in capsys.readouterr().err
