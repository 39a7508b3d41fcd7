"""Resolves DNS names within a time limit, and lets all requests of a command share the results.

`getaddrinfo` has no timeout, and takes 5 s for each silent name server. Each lookup therefore runs on a daemon thread.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Collection, Iterator

FRESH_S = 5.0
"""A command that waits resolves a name again once its result is this old, because its hosts can change."""
PATIENCE_S = 1.0
"""How long a lookup may hold up a caller that has an alternative: the other entries of a list, or an earlier result."""
HINT = "check the name and this machine's name servers (/etc/resolv.conf), or pass IP addresses"


def ips_of(name: str) -> list[str]:
    """Return the addresses of a name, without a time limit. Raises OSError or UnicodeError."""
    records = socket.getaddrinfo(name, 0, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(place[0]) for *_, place in records))


class _Lookup:
    """One call of `getaddrinfo`. `ips` has the earlier addresses until a new result replaces them."""

    def __init__(self, name: str, earlier: list[str]) -> None:
        self.ips, self.error = earlier, ""
        self.began_s = self.ended_s = time.monotonic()
        self.ended = threading.Event()
        threading.Thread(target=self._run, args=(name,), name="paramserver-dns", daemon=True).start()

    def _run(self, name: str) -> None:
        try:
            self.ips = ips_of(name)
        except (OSError, UnicodeError) as error:
            self.error = getattr(error, "strerror", None) or str(error)
        self.ended_s = time.monotonic()
        self.ended.set()

    @property
    def is_outdated(self) -> bool:
        return self.ended.is_set() and time.monotonic() - self.ended_s > FRESH_S


class Resolver:
    """Remembers the lookups of one caller. It waits `timeout_s` for a name in all, or with None without a limit."""

    def __init__(self, timeout_s: float | None = None) -> None:
        self._timeout_s = timeout_s
        self._lookups: dict[str, _Lookup] = {}
        self._lock = threading.Lock()

    def resolve(self, names: Collection[str], *, has_alternatives: bool) -> None:
        """Look up those of the names that have no fresh result, and wait for them."""
        with self._lock:
            for name in names:
                if name not in self._lookups or self._lookups[name].is_outdated:
                    self._lookups[name] = _Lookup(name, self.known(name))
            lookups = [self._lookups[name] for name in names]
        for lookup in lookups:
            limit_s = PATIENCE_S if has_alternatives or lookup.ips else self._timeout_s
            lookup.ended.wait(None if limit_s is None else max(0.0, lookup.began_s + limit_s - time.monotonic()))

    def known(self, name: str) -> list[str]:
        """Return the name's addresses as far as they are known now."""
        return self._lookups[name].ips if name in self._lookups else []

    def is_overdue(self, name: str) -> bool:
        """Return whether the name's lookup has used up the timeout."""
        lookup = self._lookups.get(name)
        if lookup is None or lookup.ips or lookup.ended.is_set() or self._timeout_s is None:
            return False
        return time.monotonic() >= lookup.began_s + self._timeout_s

    def problem(self, name: str) -> str:
        """Return why the name has no address, or "" if it has one or was never looked up."""
        lookup = self._lookups.get(name)
        if lookup is None or lookup.ips:
            return ""
        if lookup.error:
            return f"DNS could not resolve {name}: {lookup.error}"
        return f"DNS has not resolved {name} within {time.monotonic() - lookup.began_s:.1f} s"

    def delay(self, name: str) -> str:
        """Describe a lookup that has succeeded only after a long time, or return ""."""
        lookup = self._lookups.get(name)
        took_s = 0.0 if lookup is None else lookup.ended_s - lookup.began_s
        return f"DNS took {took_s:.1f} s to resolve {name}" if took_s > PATIENCE_S else ""


_of_command: Resolver | None = None


@contextlib.contextmanager
def shared(timeout_s: float) -> Iterator[None]:
    """Make all threads use one `Resolver` while a command runs."""
    global _of_command
    _of_command = Resolver(timeout_s)
    try:
        yield
    finally:
        _of_command = None


def current() -> Resolver:
    """Return the command's resolver. Outside a command, return one that remembers nothing yet."""
    return _of_command or Resolver()
