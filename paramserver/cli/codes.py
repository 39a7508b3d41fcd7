"""Exit codes of every subcommand, and the one error they end with.

Must not import anything heavy: every start of the command reads this.
"""

from __future__ import annotations

OK = 0
CHECK_FAILED = 1
"""The command ran, and a check failed, such as the demo's verdict."""
USAGE = 2
"""Flags or configuration; nothing was started or changed."""
REFUSED = 3
"""The servers refused it; nothing was changed."""
UNREACHABLE = 69
"""No server answered in time, or the answer was lost."""
INTERNAL = 70
"""A defect in this program."""
STORAGE = 74
"""A disk failed under a server: after a failed fsync nothing that was not synced can be trusted."""
LATER = 75
"""A change was recorded, but not done when the time was up. The servers go on with it."""
INTERRUPTED = 130
"""Ctrl-C."""
TERMINATED = 143
"""SIGTERM, if the program could not shut down in order."""

TABLE = f"""\
exit codes:
  {OK:<4} success
  {CHECK_FAILED:<4} a check failed
  {USAGE:<4} invalid flags or configuration; nothing was started
  {REFUSED:<4} rejected by the servers; nothing was changed
  {UNREACHABLE:<4} servers unreachable
  {INTERNAL:<4} internal error (a bug)
  {STORAGE:<4} storage failed (see docs/operate/disks.md)
  {LATER:<4} timed out; the change continues in the background
  {INTERRUPTED:<4} interrupted
"""


class CommandError(Exception):
    """Ends a subcommand: one line of cause, one of hint, an exit code."""

    def __init__(self, cause: str, hint: str = "", *, code: int = CHECK_FAILED) -> None:
        super().__init__(cause)
        self.cause = cause
        self.hint = hint
        self.code = code


class UsageProblems(CommandError):
    """All that is wrong with flags or configuration, at once."""

    def __init__(self, problems: list[str], hint: str) -> None:
        from paramserver.common.listing import listed

        super().__init__(listed(problems), hint, code=USAGE)
        self.problems = problems
