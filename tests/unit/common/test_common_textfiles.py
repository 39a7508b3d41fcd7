"""Reading text files with different Unicode encodings, byte order marks and line endings."""

from __future__ import annotations

from pathlib import Path

import pytest

from paramserver.common.textfiles import TextFileError, decoded, read_text

TEXT = '{"name": "Zürich 模型",\n "n": 1}\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_all_encodings_and_line_endings_decode_to_the_same_text(encoding: str, end: str) -> None:
    assert decoded(TEXT.replace("\n", end).encode(encoding)) == TEXT


def test_big_endian_byte_order_marks_and_empty_files_are_decoded() -> None:
    assert decoded(b"\xfe\xff" + TEXT.encode("utf-16-be")) == TEXT
    assert decoded(b"\x00\x00\xfe\xff" + TEXT.encode("utf-32-be")) == TEXT
    assert decoded(b"") == decoded(b"\xef\xbb\xbf") == ""


def test_invalid_utf8_is_reported_with_line_and_column(tmp_path: Path) -> None:
    path = tmp_path / "plan.toml"
    path.write_bytes('version = 1\nname = "Zürich"\n'.encode("latin-1"))
    with pytest.raises(TextFileError, match=r"line 2, column 10 \(byte 21\): 0xfc is not valid UTF-8; save it again"):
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
