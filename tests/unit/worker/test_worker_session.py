"""Tests the session file's permissions, locking, start counter and validation."""

from __future__ import annotations

import json
import os
import stat
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from paramserver.errors import SessionFileError
from paramserver.net.identity import ClusterIdentity
from paramserver.worker.cluster.session import SessionFile, default_path, new, remembered_in

CLUSTER = "ab" * 16


def test_a_new_file_is_private_and_a_second_start_keeps_the_identity(tmp_path: Path) -> None:
    """A new file has mode 0600. Reopening it keeps the client ID, secret and rank, and starts a higher range of
    sequence numbers.
    """
    path = tmp_path / "folder" / "a.session"
    first = SessionFile.open(path, CLUSTER)
    first.note("digits", 1)
    session = first.session
    first.close()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    second = SessionFile.open(path, CLUSTER)
    assert (second.session.client, second.session.secret) == (session.client, session.secret)
    assert (second.session.starts, session.starts) == (2, 1)
    assert (second.session.model, second.session.rank) == ("digits", 1)
    assert second.session.first_sequence > session.first_sequence + 1_000_000
    second.close()


def test_concurrently_recorded_ranks_are_all_stored(tmp_path: Path) -> None:
    """Eight threads record ranks for 16 models, and all are saved. A write through a closed handle is ignored."""
    first, models = SessionFile.open(tmp_path / "a.session", CLUSTER), [f"model {number}" for number in range(16)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(first.note, models, range(16)))
    first.close()
    second = SessionFile.open(first.path, CLUSTER)
    first.note("too late", 0)  # This write would roll back the start counter.
    second.close()
    third = SessionFile.open(first.path, CLUSTER)
    assert [third.rank_in(model) for model in (*models, "too late")] == [*range(16), None]
    assert third.session.starts == 3
    third.close()


def test_old_single_rank_file_loads_and_stays_within_the_size_limit(tmp_path: Path) -> None:
    """An earlier release's file provides its one rank. It can still be opened after 40 long model names are
    recorded.
    """
    path = tmp_path / "a.session"
    SessionFile.open(path, CLUSTER).close()
    earlier = {key: value for key, value in json.loads(path.read_text()).items() if key != "ranks"}
    path.write_text(json.dumps(earlier | {"model": "actor", "rank": 3}))
    file = SessionFile.open(path, CLUSTER, [bytes([number]) * 16 for number in range(64)])
    assert file.rank_in("actor") == 3
    for number in range(40):
        file.note(f"{number:0200}", 63)
    file.close()
    SessionFile.open(path, CLUSTER).close()


def test_session_path_expands_a_tilde_but_rejects_a_symlink(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    SessionFile.open("~/a.session", CLUSTER).close()
    assert (tmp_path / "a.session").is_file()
    (tmp_path / "link").symlink_to("a.session")
    with pytest.raises(SessionFileError, match="is a symbolic link; name the file itself"):
        SessionFile.open("~/link", CLUSTER)


def test_the_mode_does_not_depend_on_the_umask(tmp_path: Path) -> None:
    """With a umask of 0, the session file and its lock file are still created with mode 0600."""
    before = os.umask(0)
    try:
        SessionFile.open(tmp_path / "a.session", CLUSTER).close()
    finally:
        os.umask(before)
    assert stat.S_IMODE((tmp_path / "a.session").stat().st_mode) == 0o600
    assert stat.S_IMODE((tmp_path / "a.session.lock").stat().st_mode) == 0o600


def test_session_file_can_be_open_in_only_one_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A second open fails until the first closes. The error shows whether this process or another one holds the
    file.
    """
    path = tmp_path / "a.session"
    first = SessionFile.open(path, CLUSTER)
    with pytest.raises(SessionFileError, match=r"in use by another client of this process.*servers="):
        SessionFile.open(path, CLUSTER)
    monkeypatch.setattr("paramserver.worker.cluster.session._open", weakref.WeakSet())  # as in another process
    first.note("digits", 0)  # This replaces the file, and the lock must survive that.
    with pytest.raises(SessionFileError, match="in use by another process"):
        SessionFile.open(path, CLUSTER)
    first.close()
    SessionFile.open(path, CLUSTER).close()


def test_group_readable_session_file_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "a.session"
    SessionFile.open(path, CLUSTER).close()
    path.chmod(0o640)
    with pytest.raises(SessionFileError, match="mode 0640") as caught:
        SessionFile.open(path, CLUSTER)
    assert "chmod 600" in caught.value.hint


def test_session_file_of_another_cluster_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "a.session"
    SessionFile.open(path, CLUSTER).close()
    with pytest.raises(SessionFileError, match="belongs to cluster abababababab"):
        SessionFile.open(path, "cd" * 16)


@pytest.mark.parametrize("change", [{"client": "zz"}, {"secret": "00"}, {"starts": 0}, {"starts": "x"}, {"rank": []}])
def test_session_file_with_an_invalid_field_is_rejected(tmp_path: Path, change: dict[str, object]) -> None:
    path = tmp_path / "a.session"
    SessionFile.open(path, CLUSTER).close()
    path.write_text(json.dumps(json.loads(path.read_text()) | change))
    with pytest.raises(SessionFileError, match="cannot be read"):
        SessionFile.open(path, CLUSTER)


@pytest.mark.parametrize("content", [b"", b"{", b"[]", b"\xff\xfe", b"x" * 10_000])
def test_unparsable_session_file_is_rejected(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "a.session"
    path.write_bytes(content)
    path.chmod(0o600)
    with pytest.raises(SessionFileError):
        SessionFile.open(path, CLUSTER)


def test_newer_session_format_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "a.session"
    SessionFile.open(path, CLUSTER).close()
    path.write_text(json.dumps(json.loads(path.read_text()) | {"format": 2}))
    with pytest.raises(SessionFileError, match="format 2, expected 1"):
        SessionFile.open(path, CLUSTER)


def test_symlink_is_not_followed(tmp_path: Path) -> None:
    (tmp_path / "target").write_text("{}")
    (tmp_path / "a.session").symlink_to(tmp_path / "target")
    with pytest.raises(SessionFileError):
        SessionFile.open(tmp_path / "a.session", CLUSTER)


def test_unwritable_path_raises_session_file_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(SessionFileError, match="session file"):
        SessionFile.open(tmp_path / "file" / "a.session", CLUSTER)


def test_repr_hides_the_secret() -> None:
    session = new(CLUSTER)
    assert session.secret.hex() not in repr(session)
    assert repr(session.secret)[2:-1] not in repr(session)


def test_default_path_is_unique_per_cluster_model_and_rank(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Sixteen combinations, including similar and very long model names, get distinct paths. All are short file
    names in the state directory.
    """
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    paths = {
        default_path(cluster, model, rank)
        for cluster in (CLUSTER, "cd" * 16)
        for model in ("digits", "a b", "a_b", "ä" * 200)
        for rank in (0, 1)
    }
    assert len(paths) == 16
    assert all(path.parent == tmp_path / "paramserver" and len(path.name) < 100 for path in paths)


def test_session_file_detects_a_recreated_cluster(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The cluster has the same ID but none of the recorded data directories. Opening fails, unless `renew` starts a
    new session.
    """
    path, (one, two, three) = tmp_path / "a.session", (bytes([number]) * 16 for number in range(3))
    first = SessionFile.open(path, CLUSTER, {one, two})
    first.close()
    second = SessionFile.open(path, CLUSTER, {two, three})  # a node was replaced
    assert (second.session.client, second.session.starts) == (first.session.client, 2)
    second.close()
    with pytest.raises(SessionFileError, match=f"cluster {CLUSTER[:12]} was recreated since session file") as raised:
        SessionFile.open(path, CLUSTER, {one})
    assert "remove the file" in raised.value.hint
    SessionFile.open(path, CLUSTER).close()  # Older servers report no directory IDs.

    renewed = SessionFile.open(path, CLUSTER, {one}, renew=True)
    assert (renewed.session.starts, renewed.session.folders) == (1, (one.hex(),))
    assert renewed.session.client != first.session.client
    assert "was recreated" in caplog.text
    renewed.close()


@pytest.mark.parametrize(
    ("name", "message"),
    [
        (".", "is a directory"),
        ("folder", "is a directory"),
        ("file/x", "file is a file"),
        ("/dev/null", "not a regular file"),
    ],
)
def test_path_that_is_not_a_regular_file_is_rejected_with_the_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, message: str
) -> None:
    """Opening a session at an unusable path raises with the actual cause. The error does not suggest `chmod`, and no
    lock file appears next to /dev/null.
    """
    monkeypatch.chdir(tmp_path)
    (tmp_path / "folder").mkdir(mode=0o700)
    (tmp_path / "file").write_text("")
    with pytest.raises(SessionFileError, match=message) as caught:
        SessionFile.open(name, CLUSTER)
    assert "chmod" not in str(caught.value)
    assert not Path("/dev/null.lock").exists()


def test_a_session_file_that_an_editor_saved_is_read(tmp_path: Path) -> None:
    """A byte order mark and CRLF line endings are accepted. Invalid UTF-8 is reported with its line."""
    path = tmp_path / "a.session"
    SessionFile.open(path, CLUSTER).close()
    path.write_bytes(path.read_text().replace("\n", "\r\n").encode("utf-8-sig"))
    again = SessionFile.open(path, CLUSTER)
    assert again.session.starts == 2
    again.close()
    path.write_bytes(b'{"model": "Z\xfcrich"}')
    with pytest.raises(SessionFileError, match=r"cannot be read: line 1: byte 0xfc is not valid UTF-8"):
        SessionFile.open(path, CLUSTER)


def test_a_file_follows_its_cluster_through_the_replacement_of_every_directory(tmp_path: Path) -> None:
    """The file begins as one of 0.9.0, without the cluster's random id."""
    path, founding, old, rebuilt = tmp_path / "a.session", b"f" * 16, [b"o" * 16], [b"n" * 16]
    first = SessionFile.open(path, CLUSTER, old)
    first.follow(ClusterIdentity(bytes.fromhex(CLUSTER), frozenset(old), founding), ["new:7101"])
    first.close()
    assert remembered_in(path).addresses == ("new:7101",)
    second = SessionFile.open(path, CLUSTER, rebuilt, founding=founding)
    second.close()
    assert second.session.client == first.session.client
    with pytest.raises(SessionFileError, match="was recreated"):
        SessionFile.open(path, CLUSTER, rebuilt, founding=b"g" * 16)
