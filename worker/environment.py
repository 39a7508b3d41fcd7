"""Reads the environment variables that configure a worker, and reports to its launcher how it has ended.

`paramserver launch` sets these variables, and any other launcher may set them too. If the caller passes servers to
`connect()`, the variables for the servers and the session file are ignored.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from paramserver.common import stop_notes
from paramserver.errors import InvalidArgument
from paramserver.net import tls

SERVERS = "PARAMSERVER_SERVERS"
SESSION = "PARAMSERVER_SESSION"
NO_SPAWN = "remove mp.spawn, call its function with int(os.environ['RANK']), and use `paramserver launch -n N`"
LAUNCH = "PARAMSERVER_LAUNCH"
"""Identifies one run of `paramserver launch`. It is equal for all ranks, and stays the same when a rank restarts."""
RESTARTS = "TORCHELASTIC_RESTART_COUNT"
STORAGE = "PARAMSERVER_STORAGE"
"""The directory or URL in which new runs keep their versions, and which readers of runs may open."""
MEMORY = "PARAMSERVER_MEMORY"
"""Paths of memory that the launcher holds: a note for its last line, and then two slots per worker of this machine."""
GRACE = "PARAMSERVER_GRACE_S"
"""The launcher's `--grace`."""
PULSE = "PARAMSERVER_PULSE"
"""The file in which a run reports its steps to the launcher's watchdog."""
TRANSPORT = "PARAMSERVER_TRANSPORT"
TRANSPORTS = AUTO, GRPC = "auto", "grpc"
"""With "auto", gradients and weights use data connections if the servers offer them. With "grpc", they use gRPC."""
RANK = ("PARAMSERVER_RANK", "RANK")
RANKS = ("PARAMSERVER_RANKS", "WORLD_SIZE")
"""In each pair, the paramserver variable takes precedence over the torchrun variable."""
LOCAL_RANK = "LOCAL_RANK"
"""The index of this process on its machine. The name comes from torchrun, and scripts use it to choose a GPU."""


def from_environment[Place](
    servers: str | Sequence[str] | None, session_file: Place, environment: Mapping[str, str] = os.environ
) -> tuple[str | Sequence[str], Place | str]:
    """Return the servers and the session file to use, or raise InvalidArgument.

    If `servers` is None, both come from the environment. An explicit `session_file` always takes precedence.
    """
    if servers is not None:
        return servers, session_file
    found = environment.get(SERVERS, "")
    if not found.strip():
        raise InvalidArgument(
            f"servers: none given, and {SERVERS} is not set",
            "pass host:port,host:port, or start this with `paramserver launch`, which sets it",
        )
    return found, environment.get(SESSION) or None if session_file is None else session_file  # type: ignore[return-value]


def transport_from_environment(transport: str | None, environment: Mapping[str, str] = os.environ) -> str:
    """Return the transport from the argument, the environment or the default `AUTO`. Raises InvalidArgument."""
    found = transport if transport is not None else environment.get(TRANSPORT) or AUTO
    if found not in TRANSPORTS:
        name = "transport" if transport is not None else TRANSPORT
        raise InvalidArgument(f"{name} is {found!r}", f"expected {' or '.join(TRANSPORTS)}")
    return found


def certificates_to_show(given: tls.Tls | None, environment: Mapping[str, str] = os.environ) -> tls.Certificates | None:
    """Load the TLS certificates from the argument or else the environment. Return None for plain text.

    The access token and the server name may come from the environment even if the certificates do not. Raises
    InvalidArgument if the files or the token are invalid.
    """
    try:
        if given is not None:
            token = given.access_token or environment.get(tls.ACCESS_TOKEN, "")
            name = given.server_name or environment.get(tls.SERVER_NAME, "").strip()
            given = replace(given, access_token=tls.access_token(token), server_name=name)
        return tls.certificates(given or tls.from_environment(environment))
    except tls.BadAccessToken as error:
        raise InvalidArgument(str(error)) from None
    except tls.BadCertificates as error:
        raise InvalidArgument(str(error), "paramserver certs create makes certificates") from None


def rank_from_environment(
    rank: int | None, ranks: int | None, environment: Mapping[str, str] = os.environ
) -> tuple[int, int]:
    """Return this process's rank and the number of ranks, or raise InvalidArgument.

    Each value comes from the argument or else the environment. The default is rank 0 of 1.
    """
    found = []
    for given, names, otherwise in ((rank, RANK, 0), (ranks, RANKS, 1)):
        name = next((one for one in names if environment.get(one)), None)
        if given is not None or name is None:
            found.append(otherwise if given is None else given)
        elif not (environment[name].isascii() and environment[name].isdigit()):
            raise InvalidArgument(f"{name}={environment[name]!r} in the environment", "expected a whole number")
        else:
            found.append(int(environment[name]))
    return found[0], found[1]


def launched_rank(environment: Mapping[str, str] = os.environ) -> int | None:
    """Return the rank that `paramserver launch` gave this process, or None."""
    found = environment.get(RANK[0], "")
    return int(found) if found.isascii() and found.isdigit() else None


def launched_session(environment: Mapping[str, str] = os.environ) -> Path | None:
    """Return the session file that the launcher gave this process, or None if it has no launcher."""
    return Path(environment[SESSION]) if environment.get(LAUNCH) and environment.get(SESSION) else None


def job_of_process(environment: Mapping[str, str] = os.environ) -> tuple[str, bool]:
    """Return the identity of this process's launch, or "", and whether a launcher such as torchrun has restarted it."""
    return environment.get(LAUNCH, ""), environment.get(RESTARTS, "0") != "0"


def forbid_restart(cause: str) -> None:
    """Tell the launcher, if there is one, not to restart this job."""
    stop_notes.write(launched_session(), cause)


def set_exit_code(code: int) -> None:
    """Make the C library call `_exit(code)` after Python has shut down.

    Python ignores exceptions in `atexit` handlers. Calling `os._exit` in one would skip the remaining handlers, and
    lose the buffers of open files.
    """
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(code), None)


def launcher_session(rank: int, ranks: int, environment: Mapping[str, str] = os.environ) -> Path | None:
    """Return the session file that the launcher gave this process, if the launcher numbers the ranks in this way."""
    same = (environment.get(RANK[0]), environment.get(RANKS[0])) == (str(rank), str(ranks))
    return launched_session(environment) if same else None


def local_rank_from_environment(environment: Mapping[str, str] = os.environ) -> int | None:
    """Return the index of this process on its machine, or None if no launcher set it."""
    found = environment.get(LOCAL_RANK, "")
    return int(found) if found.isascii() and found.isdigit() else None
