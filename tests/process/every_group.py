"""Servers that give a model's tables a part in every data group, as releases before 0.10.0 did.

One such server lets a test cover tables with several parts, for a third of the CPU time of three servers.
"""

import runpy
import sys

from paramserver.lab.cluster import PARAMSERVER, Cluster
from paramserver.server.catalogue.models import table_groups
from paramserver.server.catalogue.models.table_groups import parts_for


class EveryGroupCluster(Cluster):
    def _server_command(self, node):
        return [sys.executable, "-m", __name__, *super()._server_command(node)[len(PARAMSERVER) :]]


def divide_all_tables(patch):
    patch(table_groups, "usable_parts", len)
    patch(table_groups, "SMALL_BYTES", 0)
    patch(table_groups, "parts_for", lambda *arguments, **options: parts_for(*arguments, **options | {"replicas": 1}))


if __name__ == "__main__":
    divide_all_tables(setattr)
    runpy.run_module("paramserver", run_name="__main__")
