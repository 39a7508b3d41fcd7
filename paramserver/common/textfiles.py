"""Reads text files that users provide, and reports the position of any encoding error.

A file may be in UTF-8, UTF-16 or UTF-32, and may use any line endings. Only UTF-32 needs a byte-order mark.
"""

from __future__ import annotations

import codecs
import os
import re
import stat
from pathlib import Path

BYTES_MAX = 256 << 20
_MARKS = (
    # The UTF-32 mark starts with the UTF-16 mark, so it must be tested first.
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


class TextFileError(ValueError):
    """A file cannot be read as text. The message gives the position and the reason, but not the file name."""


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
    encoding, start = encoding_of(data)
    try:
        text = data[start:].decode(encoding)
    except UnicodeDecodeError as error:
        at = start + error.start
        before = data[start:at].decode(encoding)
        line, column = before.count("\n") + 1, len(before) - (before.rfind("\n") + 1) + 1
        raise TextFileError(
            f"line {line}, column {column} (byte {at}): 0x{data[at]:02x} is not valid {encoding.upper()}; "
            "save it again with the encoding UTF-8"
        ) from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def typeset(text: str) -> str:
    """Return a hint to append to a parse error if `text` has a curly quote or a no-break space, or else "".

    Word processors and web pages substitute these characters for plain ones, and they are hard to spot.
    """
    found = re.search("[\u201c\u201d\u201e\u2018\u2019\xa0]", text)
    if found is None:
        return ""
    line = text.count("\n", 0, found.start()) + 1
    return f"; line {line} has {'a no-break space' if found[0] == chr(0xA0) else found[0]}: retype it as plain ASCII"


def encoding_of(data: bytes) -> tuple[str, int]:
    """Return the encoding and the offset at which the text starts."""
    for mark, encoding in _MARKS:
        if data.startswith(mark):
            return encoding, len(mark)
    # The supported files start with an ASCII character and contain no NUL. So a zero byte among the first two bytes
    # indicates UTF-16.
    if len(data) >= 2 and not len(data) % 2 and (data[0] == 0) != (data[1] == 0):
        return ("utf-16-be" if data[0] == 0 else "utf-16-le"), 0
    return "utf-8", 0
