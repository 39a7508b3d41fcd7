"""Defines the exit codes of all subcommands, and the exception that makes a subcommand exit with one of them.

Every command imports this module at startup, so it must not import slow modules.
"""

from __future__ import annotations

OK = 0
CHECK_FAILED = 1
"""The command ran, but a check failed. For example, the demo found a lost update."""
USAGE = 2
"""The flags or the configuration are invalid. Nothing was started or changed."""
REFUSED = 3
"""The servers rejected the request. Nothing was changed."""
UNREACHABLE = 69
"""No server responded in time, or the response was lost."""
INTERNAL = 70
"""The command hit a bug in this program."""
STORAGE = 74
"""A server's disk failed. The server exits, because unsynced data cannot be trusted after a failed fsync."""
LATER = 75
"""A change was recorded but did not finish before the timeout. The servers continue it."""
INTERRUPTED = 130
"""The user pressed Ctrl-C."""
TERMINATED = 143
"""The program received SIGTERM and could not shut down cleanly."""

TABLE = f"""\
exit codes:
  {OK:<4} success
  {CHECK_FAILED:<4} a check failed
  {USAGE:<4} invalid flags or configuration; nothing was started
  {REFUSED:<4} rejected in the current state; nothing was changed
  {UNREACHABLE:<4} servers unreachable
  {INTERNAL:<4} internal error (a bug)
  {STORAGE:<4} storage failed (see docs/operate/disks.md)
  {LATER:<4} timed out; the change continues in the background
  {INTERRUPTED:<4} interrupted
"""


class CommandError(Exception):
    """Ends a subcommand. The program prints `cause` and `hint` on one line each, and exits with `code`."""

    def __init__(self, cause: str, hint: str = "", *, code: int = CHECK_FAILED) -> None:
        super().__init__(cause)
        self.cause = cause
        self.hint = hint
        self.code = code


class UsageProblems(CommandError):
    """Reports all problems with the flags or the configuration at once."""

    def __init__(self, problems: list[str], hint: str) -> None:
        from paramserver.common.listing import listed

        super().__init__(listed(problems), hint, code=USAGE)
        self.problems = problems
