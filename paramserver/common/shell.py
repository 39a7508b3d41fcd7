"""Formats the commands that hints suggest, so that a shell reads a user's name as one argument."""

from __future__ import annotations

import shlex


def suggested_command(verb: str, name: str, *flags: str) -> str:
    """Return `paramserver VERB NAME FLAGS...`. A name that looks like a flag comes last, after `--`."""
    words = [*flags, "--", name] if name.startswith("-") else [name, *flags]
    return f"paramserver {verb} {shlex.join(words)}"
