"""The `--protocol` flag of the commands that start servers of their own."""

from paramserver.cli import flags
from paramserver.cli.flags import Flag
from paramserver.server import defaults

PROTOCOLS = ("raft", "paxos")
PROTOCOL = Flag("--protocol", "consensus protocol: raft or paxos", flags.choice(*PROTOCOLS), defaults.PROTOCOL, "NAME")


def server_flags(values: flags.Values) -> tuple[str, ...]:
    """Without the flag, servers use their own default or PARAMSERVER_PROTOCOL."""
    return (PROTOCOL.name, values[PROTOCOL.key]) if PROTOCOL.key in values.given else ()
