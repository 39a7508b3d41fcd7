"""`paramserver server --config`: file encodings, precedence of settings and error reporting."""

from __future__ import annotations

import io
import os
import subprocess
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from unittest import mock

import pytest

from paramserver.cli import main
from paramserver.cli.cluster import server, settings
from paramserver.cli.codes import UsageProblems

VALID_CONFIG = """\
# the first of three
node = 1
data-dir = "data/1"
heartbeat_ms = 60
allow-remote = true

[members]
1 = "ps-1:7101"
2 = "ps-2:7101"
3 = "ps-3:7101"
"""


def check(path: Path, *flags: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run `server --check-config` in this process."""
    args = ["server", "--check-config", "--config", str(path), *flags]
    out, err = io.StringIO(), io.StringIO()
    keep_gc_settings = mock.patch("paramserver.common.allocator.collect_seldom")  # Keep pytest's GC settings.
    with keep_gc_settings, mock.patch.dict(os.environ, variables), redirect_stdout(out), redirect_stderr(err):
        code = main(args)
    return subprocess.CompletedProcess(args, code, out.getvalue(), err.getvalue())


@pytest.mark.parametrize(
    "data",
    [
        VALID_CONFIG.encode(),
        b"\xef\xbb\xbf" + VALID_CONFIG.replace("\n", "\r\n").encode(),
    ],
    ids=["UTF-8", "BOM and CRLF"],
)
def test_config_file_may_have_a_byte_order_mark(tmp_path: Path, data: bytes) -> None:
    path = tmp_path / "node.toml"
    path.write_bytes(data)
    result = check(path)
    assert (result.returncode, result.stdout, result.stderr) == (0, "the configuration of node 1 is valid\n", "")


def test_flags_override_environment_which_overrides_file(tmp_path: Path) -> None:
    """PARAMSERVER_NODE overrides the node in the file, and `--node` overrides both. False and empty values also
    override the file.
    """
    path = tmp_path / "node.toml"
    path.write_text(VALID_CONFIG)
    assert "node 2 is valid" in check(path, PARAMSERVER_NODE="2").stdout
    assert "node 3 is valid" in check(path, "--node", "3", PARAMSERVER_NODE="2").stdout
    rejected = check(path, PARAMSERVER_ALLOW_REMOTE="false")
    assert rejected.returncode == 2
    assert "ps-1:7101 is not loopback" in rejected.stderr
    # An empty flag, such as an unset "$DIR" in a script, must not fall back to the value in the file.
    assert "--data-dir '': expected a non-empty value" in check(path, "--data-dir", "").stderr


def test_all_config_problems_are_reported_together(tmp_path: Path) -> None:
    """The file, environment and flags have eight mistakes in total. One run reports all of them and exits with 2."""
    path = tmp_path / "node.toml"
    path.write_text(
        'node = "first"\ndata_dir = "x"\ndata-dir = "x"\nhart-beat-ms = 3\nallow-remote = "maybe"\nlease-ms = 5'
    )
    result = check(path, "--tokn", "x", PARAMSERVER_GROUPS="many")
    stderr = result.stderr
    assert result.returncode == 2
    for message in (
        f"node 'first' in {path}: expected an integer from 1 to 65535",
        f"key data-dir appears twice in {path}, with - and with _",
        f"unknown key hart-beat-ms in {path}; did you mean heartbeat-ms?",
        f"allow-remote 'maybe' in {path}: expected true or false",
        "PARAMSERVER_GROUPS 'many' in the environment: expected an integer",
        "--members is missing",
        "unknown flag --tokn; did you mean --token?",
        "--lease-ms is 5",
    ):
        assert message in stderr, stderr
    assert not Path("x").exists()


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"node = ", "Invalid value (at end of document)"),
        (b"node 1\n", "line 1"),
        (b"zone = '\xff'\n", "0xff is not valid UTF-8"),
        ("node = 1\n".encode("utf-16"), "may be in UTF-16"),
        (None, "No such file"),
    ],
)
def test_unreadable_config_file_gives_single_error(tmp_path: Path, data: bytes | None, message: str) -> None:
    """A missing or malformed file produces exactly one problem, which names the path and the cause."""
    path = tmp_path / "node.toml"
    if data is not None:
        path.write_bytes(data)
    with pytest.raises(UsageProblems) as raised:
        settings.from_file(str(path), server.FLAGS)
    (problem,) = raised.value.problems
    assert str(path) in problem
    assert message in problem


def test_server_flags_are_accepted_as_config_keys(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_text(
        "".join(f"{flag.name.removeprefix('--')} = 1\n" for flag in server.FLAGS if flag.key in server.KEYS)
    )
    values, problems = settings.from_file(str(path), server.FLAGS)
    assert (set(values), problems) == (set(server.KEYS), [])


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (VALID_CONFIG.replace('"data/1"', "\u201cdata/1\u201d"), "line 3 has \u201c: retype it as plain ASCII"),
        (VALID_CONFIG.replace("node = 1", "node\xa0= 1"), "line 2 has a no-break space: retype it as plain ASCII"),
        ("a = " + "[" * 5000, "nested too deep"),
    ],
    ids=["quotes of a word processor", "spaces of a web page", "nested"],
)
def test_hard_to_see_syntax_errors_are_explained(tmp_path: Path, text: str, cause: str) -> None:
    """The error identifies typographic quotes, a no-break space or excessive nesting as the cause."""
    path = tmp_path / "node.toml"
    path.write_text(text, encoding="utf-8")
    with pytest.raises(UsageProblems) as raised:
        settings.from_file(str(path), server.FLAGS)
    assert cause in " ".join(raised.value.problems)
