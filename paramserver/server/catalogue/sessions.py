"""Stores the latest results of each client session, so that a retried command takes effect only once.

A client numbers the commands in its session, and a retry has the same sequence number. The sessions are part of the
metadata group's replicated state (A4 catalogue-deduplication).

Invariants:
- Session ids are never reused.
- A sequence number that is older than the stored results is rejected, and never applied again.
- When the table of sessions is full, opening another evicts the least recently used session that holds no lease. Later
  commands in the evicted session are rejected.
"""

from __future__ import annotations

import hmac
from collections import OrderedDict
from collections.abc import Callable, Iterator
from dataclasses import replace

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.server.catalogue.state import SessionId

SESSIONS_MAX = 8192
"""The maximum number of sessions."""
ANSWERS_MAX = 16
"""The number of results that are stored per session. A client may have at most this many commands in flight."""


@dataclass(frozen=True, slots=True)
class CommandResult:
    """The result of a command.

    If `ok` is false, `reason` is a `Reason` from `common/errors.py`, and `condition` may be a `Condition`. `value` is
    the id or epoch that the command assigned. `holder` is the session that holds the requested resource.
    """

    ok: bool
    reason: str = ""
    message: str = ""
    value: int = 0
    view: int = 0
    holder: SessionId = 0
    condition: str = ""


@dataclass(frozen=True, slots=True)
class SessionProof:
    """The session and sequence number of a request. `secret_digest` is the SHA-256 of the request's secret."""

    session: SessionId
    sequence: int
    secret_digest: bytes


class NotApplied(Refusal):
    """The state machine rejected a command. `answer` is its result."""

    def __init__(self, answer: CommandResult) -> None:
        reason = Reason(answer.reason)
        code = "FAILED_PRECONDITION" if reason is Reason.OUT_OF_ORDER else None
        super().__init__(reason, answer.message, code=code, condition=answer.condition, epoch=answer.value)
        self.answer = answer


def refusal(reason: str, message: str, *, holder: SessionId = 0, value: int = 0, condition: str = "") -> CommandResult:
    return CommandResult(ok=False, reason=reason, message=message, holder=holder, value=value, condition=condition)


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionRecord:
    """A session. `client` is a random 16-byte id from the client. `secret_digest` is the SHA-256 of its secret."""

    session: SessionId
    client: bytes
    secret_digest: bytes
    name: str
    answers: tuple[tuple[int, CommandResult], ...] = ()
    """The latest (sequence number, result) pairs, in the order in which they were applied."""
    forgotten: int = 0
    """The highest sequence number whose result is no longer stored."""

    def owns(self, secret_digest: bytes) -> bool:
        return hmac.compare_digest(self.secret_digest, secret_digest)

    def answered(self, sequence: int) -> CommandResult | None:
        return next((answer for number, answer in self.answers if number == sequence), None)

    def with_answer(self, sequence: int, answer: CommandResult) -> SessionRecord:
        answers = (*self.answers, (sequence, answer))
        dropped, kept = answers[:-ANSWERS_MAX], answers[-ANSWERS_MAX:]
        forgotten = max([self.forgotten, *(number for number, _ in dropped)])
        return replace(self, answers=kept, forgotten=forgotten)


class Sessions:
    """All sessions, least recently used first. Only the apply thread changes them, but any thread may call `get`."""

    def __init__(self, sessions_max: int = SESSIONS_MAX) -> None:
        self._sessions_max = sessions_max
        self._by_id: OrderedDict[SessionId, SessionRecord] = OrderedDict()
        self._by_client: dict[bytes, SessionId] = {}
        self.next_session: SessionId = 1

    def __len__(self) -> int:
        return len(self._by_id)

    def __iter__(self) -> Iterator[SessionRecord]:
        return iter(self._by_id.values())

    def get(self, session: SessionId) -> SessionRecord | None:
        return self._by_id.get(session)

    def find(self, client: bytes) -> SessionRecord | None:
        session = self._by_client.get(client)
        return None if session is None else self._by_id[session]

    def open(
        self, *, client: bytes, secret_digest: bytes, name: str, in_use: Callable[[SessionId], bool]
    ) -> SessionRecord | None:
        """Open a session. Return None if the table is full and all its sessions are `in_use`."""
        if len(self._by_id) >= self._sessions_max:
            idle = next((session for session in self._by_id if not in_use(session)), None)
            if idle is None:
                return None
            del self._by_client[self._by_id.pop(idle).client]
        opened = SessionRecord(session=self.next_session, client=client, secret_digest=secret_digest, name=name)
        self.next_session += 1
        self.put(opened)
        return opened

    def put(self, session: SessionRecord) -> None:
        """Store the session, and mark it as the most recently used."""
        self._by_id[session.session] = session
        self._by_id.move_to_end(session.session)
        self._by_client[session.client] = session.session
