"""Defines the `--protocol` flag for the commands that start their own servers."""

from paramserver.cli import flags
from paramserver.cli.flags import Flag
from paramserver.server import defaults

PROTOCOLS = ("raft", "paxos")
PROTOCOL = Flag("--protocol", "consensus protocol: raft or paxos", flags.choice(*PROTOCOLS), defaults.PROTOCOL, "NAME")


def server_flags(values: flags.Values) -> tuple[str, ...]:
    """Return the arguments that pass --protocol on to a server.

    If the user did not give the flag, the result is empty, and the server uses PARAMSERVER_PROTOCOL or its default.
    """
    return (PROTOCOL.name, values[PROTOCOL.key]) if PROTOCOL.key in values.given else ()
