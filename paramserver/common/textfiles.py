"""Reads text files that users provide, and reports the position of any encoding error.

A file must be in UTF-8. It may begin with a byte-order mark, and may use any line endings.
"""

from __future__ import annotations

import os
import re
import stat
from pathlib import Path

BYTES_MAX = 256 << 20
ENCODING = "utf-8-sig"
_SAVE = "save it again with the encoding UTF-8"


class TextFileError(ValueError):
    """A file cannot be read as text. The cause gives the position and the reason, but not the file name."""

    def __init__(self, cause: str, hint: str = "") -> None:
        super().__init__(f"{cause}; {hint}" if hint else cause)
        self.cause, self.hint = cause, hint


def read_text(path: str | os.PathLike[str], bytes_max: int = BYTES_MAX) -> str:
    r"""Return the text of a file with \\n line endings. Raise TextFileError for any failure, including OS errors."""
    try:
        mode = os.stat(path).st_mode
        if stat.S_ISDIR(mode):
            raise TextFileError("is a directory, not a file")
        with Path(path).open("rb") as file:
            data = file.read(bytes_max + 1)
    except OSError as error:
        raise TextFileError(error.strerror or str(error)) from None
    if len(data) > bytes_max:
        raise TextFileError(f"is longer than {bytes_max} bytes")
    return decoded(data)


def decoded(data: bytes) -> str:
    r"""Decode `data` and convert its line endings to \\n. Raise TextFileError if it cannot be decoded."""
    try:
        text = data.decode(ENCODING)
    except UnicodeDecodeError as error:
        raise not_utf8(error) from None
    check_no_nul(text)
    return text.replace("\r\n", "\n").replace("\r", "\n")


def not_utf8(error: UnicodeDecodeError, lines_before: int = 0) -> TextFileError:
    """Return the error for a byte that cannot be decoded. `lines_before` lines precede the bytes in `error`."""
    line = lines_before + len(error.object[: error.start + 1].splitlines())
    cause = f"line {line}: byte 0x{error.object[error.start]:02x} is not valid UTF-8"
    return TextFileError(f"{cause}, so the file may be in UTF-16 or Windows-1252", _SAVE)


def check_no_nul(text: str) -> None:
    """Raise TextFileError if `text` has a NUL. UTF-16 without a byte-order mark is often valid UTF-8 with NULs."""
    if "\0" in text:
        raise TextFileError("it has NUL bytes, so the file may be in UTF-16 or binary", _SAVE)


def typeset(text: str) -> str:
    """Return a hint to append to a parse error if `text` has a curly quote or a no-break space, or else "".

    Word processors and web pages substitute these characters for plain ones, and they are hard to spot.
    """
    found = re.search("[\u201c\u201d\u201e\u2018\u2019\xa0]", text)
    if found is None:
        return ""
    line = text.count("\n", 0, found.start()) + 1
    return f"; line {line} has {'a no-break space' if found[0] == chr(0xA0) else found[0]}: retype it as plain ASCII"
