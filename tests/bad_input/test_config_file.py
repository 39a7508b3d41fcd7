"""`paramserver server --config`: what the file, the environment and the flags say, and all that is wrong, at once."""

from __future__ import annotations

import io
import os
import subprocess
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from unittest import mock

import pytest

from paramserver.cli import main, server, settings
from paramserver.cli.codes import UsageProblems

SOUND = """\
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
    """In this process, since it starts nothing."""
    words = ["server", "--check-config", "--config", str(path), *flags]
    out, err = io.StringIO(), io.StringIO()
    collector = mock.patch("paramserver.common.allocator.collect_seldom")  # that of the tests stays as it is
    with collector, mock.patch.dict(os.environ, variables), redirect_stdout(out), redirect_stderr(err):
        code = main(words)
    return subprocess.CompletedProcess(words, code, out.getvalue(), err.getvalue())


@pytest.mark.parametrize(
    "data",
    [
        SOUND.encode(),
        b"\xef\xbb\xbf" + SOUND.replace("\n", "\r\n").encode(),
        SOUND.encode("utf-16"),
        SOUND.replace("\n", "\r\n").encode("utf-16-le"),
    ],
    ids=["UTF-8", "BOM and CRLF", "UTF-16", "UTF-16 without a mark"],
)
def test_a_file_as_people_save_it(tmp_path: Path, data: bytes) -> None:
    path = tmp_path / "node.toml"
    path.write_bytes(data)
    done = check(path)
    assert (done.returncode, done.stdout, done.stderr) == (0, "the configuration of node 1 is valid\n", "")


def test_flags_count_more_than_variables_and_these_more_than_the_file(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_text(SOUND)
    assert "node 2 is valid" in check(path, PARAMSERVER_NODE="2").stdout
    assert "node 3 is valid" in check(path, "--node", "3", PARAMSERVER_NODE="2").stdout
    refused = check(path, PARAMSERVER_ALLOW_REMOTE="false")
    assert refused.returncode == 2
    assert "ps-1:7101 is not loopback" in refused.stderr
    # Such as "$DIR" where a script did not set it: not the folder that the file names.
    assert "--data-dir '': expected a non-empty value" in check(path, "--data-dir", "").stderr


def test_all_problems_at_once(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_text(
        'node = "first"\ndata_dir = "x"\ndata-dir = "x"\nhart-beat-ms = 3\nallow-remote = "maybe"\nlease-ms = 5'
    )
    done = check(path, "--tokn", "x", PARAMSERVER_GROUPS="many")
    said = done.stderr
    assert done.returncode == 2
    for words in (
        f"node 'first' in {path}: expected an integer from 1 to 65535",
        f"key data-dir appears twice in {path}, with - and with _",
        f"unknown key hart-beat-ms in {path}; did you mean heartbeat-ms?",
        f"allow-remote 'maybe' in {path}: expected true or false",
        "PARAMSERVER_GROUPS 'many' in the environment: expected an integer",
        "--members is missing",
        "unknown flag --tokn; did you mean --token?",
        "--lease-ms is 5",
    ):
        assert words in said, said
    assert not Path("x").exists()


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (b"node = ", "Invalid value (at end of document)"),
        (b"node 1\n", "line 1"),
        (b"zone = '\xff'\n", "0xff is not valid UTF-8"),
        (None, "No such file"),
    ],
)
def test_a_file_that_cannot_be_read_is_the_only_problem(tmp_path: Path, data: bytes | None, words: str) -> None:
    path = tmp_path / "node.toml"
    if data is not None:
        path.write_bytes(data)
    with pytest.raises(UsageProblems) as raised:
        settings.from_file(str(path), server.FLAGS)
    (problem,) = raised.value.problems
    assert str(path) in problem
    assert words in problem


def test_each_flag_is_a_key(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_text(
        "".join(f"{flag.name.removeprefix('--')} = 1\n" for flag in server.FLAGS if flag.key in server.KEYS)
    )
    found, problems = settings.from_file(str(path), server.FLAGS)
    assert (set(found), problems) == (set(server.KEYS), [])


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (SOUND.replace('"data/1"', "\u201cdata/1\u201d"), "line 3 has \u201c: retype it as plain ASCII"),
        (SOUND.replace("node = 1", "node\xa0= 1"), "line 2 has a no-break space: retype it as plain ASCII"),
        ("a = " + "[" * 5000, "nested too deep"),
    ],
    ids=["quotes of a word processor", "spaces of a web page", "nested"],
)
def test_what_no_eye_sees_is_named(tmp_path: Path, text: str, cause: str) -> None:
    path = tmp_path / "node.toml"
    path.write_text(text, encoding="utf-8")
    with pytest.raises(UsageProblems) as raised:
        settings.from_file(str(path), server.FLAGS)
    assert cause in " ".join(raised.value.problems)
