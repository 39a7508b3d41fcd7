"""Reads the values of flags from environment variables and from a TOML configuration file.

For example, `--data-dir` is PARAMSERVER_DATA_DIR in the environment, and `data-dir` or `data_dir` in the file. A flag
overrides its variable, and the variable overrides the file. Values stay strings until the flag's converter parses them,
so all three sources are validated in the same way.

Commands import this module at startup, so it must not import slow modules.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any

from paramserver.cli.codes import UsageProblems
from paramserver.cli.flags import Flag, FlagDefault, did_you_mean
from paramserver.cli.text import escape

PREFIX = "PARAMSERVER_"
BYTES_MAX = 1 << 20


def from_environment(flags: Sequence[Flag], environment: Mapping[str, str] = os.environ) -> dict[str, FlagDefault]:
    """Return the flag values that the environment sets, by key. An empty variable counts as unset."""
    found = {}
    for flag in flags:
        name = flag.environment or PREFIX + flag.key.upper()
        if text := environment.get(name, "").strip():
            found[flag.key] = FlagDefault(text, name, " in the environment")
    return found


def from_file(path: str, flags: Sequence[Flag]) -> tuple[dict[str, FlagDefault], list[str]]:
    """Return the flag values that the file sets, and a list of problems with its keys.

    An unreadable file raises `UsageProblems` immediately, because the configuration cannot be checked without it.
    """
    import tomllib

    from paramserver.common.textfiles import TextFileError, read_text, typeset

    try:
        text = read_text(path, BYTES_MAX)
    except TextFileError as error:
        raise UsageProblems([f"--config {path}: {error}"], "pass a text file in TOML format") from None
    try:
        keys = tomllib.loads(text)
    except RecursionError:
        raise UsageProblems([f"--config {path}: nested too deeply"], "a value may be at most one table deep") from None
    except tomllib.TOMLDecodeError as error:
        hint = 'write each line as KEY = VALUE, with strings in quotes: data-dir = "data/1"'
        raise UsageProblems([f"--config {path}: {error}{typeset(text)}"], hint) from None
    known = {flag.key: flag for flag in flags}
    found: dict[str, FlagDefault] = {}
    problems = []
    for name, value in keys.items():
        key = name.replace("-", "_")
        if key not in known:
            near = did_you_mean(name.replace("_", "-"), [flag.name.removeprefix("--") for flag in flags])
            problems.append(f"unknown key {escape(name)} in {path}{near}")
        elif key in found:
            problems.append(f"key {escape(name)} appears twice in {path}, with - and with _")
        else:
            found[key] = FlagDefault(_text(value), name, f" in {path}")
    return found, problems


def _text(value: Any) -> str:
    """Convert a TOML value to flag syntax. A list becomes `a,b`, and a table becomes `NAME=VALUE,...`."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, list):
        return ",".join(map(_text, value))
    if isinstance(value, dict):
        return ",".join(f"{name}={_text(one)}" for name, one in value.items())
    return str(value)
