"""Reading text files in UTF-8, with byte order marks and any line endings."""

from __future__ import annotations

from pathlib import Path

import pytest

from paramserver.common.textfiles import TextFileError, decoded, read_text

TEXT = '{"name": "Zürich 模型",\n "n": 1}\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_byte_order_marks_and_line_endings_decode_to_the_same_text(encoding: str, end: str) -> None:
    assert decoded(TEXT.replace("\n", end).encode(encoding)) == TEXT


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_utf_16_and_utf_32_are_rejected_with_the_cause(encoding: str) -> None:
    with pytest.raises(TextFileError, match=r"may be in UTF-16.*; save it again with the encoding UTF-8"):
        decoded("node = 1\n".encode(encoding))


def test_empty_files_are_decoded() -> None:
    assert decoded(b"") == decoded(b"\xef\xbb\xbf") == ""


def test_invalid_utf8_is_reported_with_its_line(tmp_path: Path) -> None:
    path = tmp_path / "plan.toml"
    path.write_bytes('version = 1\nname = "Zürich"\n'.encode("latin-1"))
    with pytest.raises(TextFileError, match=r"line 2: byte 0xfc is not valid UTF-8.*; save it again"):
        read_text(path)


def test_directory_missing_file_and_oversized_file_are_rejected(tmp_path: Path) -> None:
    """Reading a directory, a missing file or five bytes with a four-byte limit raises TextFileError with the
    specific cause.
    """
    with pytest.raises(TextFileError, match="is a directory, not a file"):
        read_text(tmp_path)
    with pytest.raises(TextFileError, match="No such file"):
        read_text(tmp_path / "none")
    (tmp_path / "long").write_text("12345")
    with pytest.raises(TextFileError, match="longer than 4 bytes"):
        read_text(tmp_path / "long", 4)
