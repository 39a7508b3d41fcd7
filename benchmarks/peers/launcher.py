"""The base class for starting another system's servers."""

from __future__ import annotations

from benchmarks.peers.environment import interpreter, version
from benchmarks.peers.processes import Processes
from paramserver.processes.child import Child


class Launcher:
    """Starts a peer's servers as processes of `owner`, for `clients` client processes.

    A benchmark supplies only the settings and the clients' program, which it runs with `python()` and gives `address`.
    Closing the owner stops the servers.
    """

    library = ""
    """The Python package that the clients import."""

    def __init__(self, owner: Processes, clients: int) -> None:
        self.owner, self.clients = owner, clients
        self.address = ""
        self.servers: list[Child] = []

    @classmethod
    def versions(cls) -> dict[str, str]:
        """Return the installed versions. Raises `Unavailable`, with the install command, if the peer cannot run."""
        return {cls.library: version(cls.library, cls.library)}

    @classmethod
    def python(cls) -> list[str]:
        """Return the command of a Python that can run the clients."""
        return [interpreter(cls.library)]

    def leader(self) -> Child:
        """Return the server that currently accepts writes."""
        return self.servers[0]
