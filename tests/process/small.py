"""Default options for test servers.

Without small log segments, each server would zero nine 64 MiB files at startup.
"""

from paramserver.lab.cluster import ServerOptions

SMALL = ServerOptions(flags=("--segment-bytes", str(4 << 20)))
