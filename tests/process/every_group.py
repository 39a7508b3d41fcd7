"""Servers that give a model's tables a part in every data group, as releases before 0.10.0 did.

One such server lets a test cover tables with several parts, for a third of the CPU time of three servers.
"""

import runpy
import sys

from paramserver.lab.cluster import PARAMSERVER, Cluster


class EveryGroupCluster(Cluster):
    def _server_command(self, node):
        return [sys.executable, "-m", __name__, *super()._server_command(node)[len(PARAMSERVER) :]]


if __name__ == "__main__":
    from paramserver.server.catalogue.models import table_groups

    table_groups.usable_parts = len
    table_groups.SMALL_BYTES = 0
    runpy.run_module("paramserver", run_name="__main__")
