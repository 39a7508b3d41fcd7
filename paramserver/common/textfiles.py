"""Text files as people have them: in UTF-8, with a byte-order mark or without, in UTF-16, with any line ends.

Owns how the bytes of a file become text, and what is said where they do not. Must not know: what the text means.
"""

from __future__ import annotations

import codecs
import os
import re
import stat
from pathlib import Path

BYTES_MAX = 256 << 20
_MARKS = (
    # That of UTF-32 begins like that of UTF-16, so it comes first.
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


class TextFileError(ValueError):
    """A file that cannot be read as text; says where and why, without the file's name."""


def read_text(path: str | os.PathLike[str], bytes_max: int = BYTES_MAX) -> str:
    """The text of a file, its lines ended by \\n. Raises TextFileError, also for what the system refuses."""
    try:
        mode = os.stat(path).st_mode
        if stat.S_ISDIR(mode):
            raise TextFileError("is a folder, and a file is expected")
        with Path(path).open("rb") as file:
            data = file.read(bytes_max + 1)
    except OSError as error:
        raise TextFileError(error.strerror or str(error)) from None
    if len(data) > bytes_max:
        raise TextFileError(f"is longer than {bytes_max} bytes")
    return decoded(data)


def decoded(data: bytes) -> str:
    """`data` as text, its lines ended by \\n. Raises TextFileError."""
    encoding, start = _encoding(data)
    try:
        text = data[start:].decode(encoding)
    except UnicodeDecodeError as error:
        at = start + error.start
        before = data[start:at].decode(encoding)
        line, column = before.count("\n") + 1, len(before) - (before.rfind("\n") + 1) + 1
        raise TextFileError(
            f"line {line}, column {column} (byte {at}): 0x{data[at]:02x} is no {encoding.upper()}; "
            "save it again with the encoding UTF-8"
        ) from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def typeset(text: str) -> str:
    """The end of a message about text that has no meaning: it names what word processors and web pages make of plain
    quotes and spaces, and no eye sees. Empty if none is there."""
    found = re.search("[\u201c\u201d\u201e\u2018\u2019\xa0]", text)
    if found is None:
        return ""
    line = text.count("\n", 0, found.start()) + 1
    return f"; line {line} has {'a no-break space' if found[0] == chr(0xA0) else found[0]}: type it again, plain"


def _encoding(data: bytes) -> tuple[str, int]:
    """The encoding, and where the text begins."""
    for mark, encoding in _MARKS:
        if data.startswith(mark):
            return encoding, len(mark)
    # Files of ours begin with an ASCII character, and no text holds a zero byte: so it is half of that character.
    if len(data) >= 2 and not len(data) % 2 and (data[0] == 0) != (data[1] == 0):
        return ("utf-16-be" if data[0] == 0 else "utf-16-le"), 0
    return "utf-8", 0
