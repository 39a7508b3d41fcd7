"""The verdict on a job in which no single rank is late."""

from dataclasses import replace

import pytest

from paramserver.server.observe.bottleneck import bottleneck_of
from paramserver.server.observe.node_status import PaceReport
from paramserver.wire.job_reports import StepTimes
from tests.unit.cli.job_helpers import job_with_straggler
from tests.unit.cli.status_helpers import healthy_nodes


@pytest.mark.parametrize(
    ("shares", "pace", "kind", "node"),
    [
        ((70, 5, 10, 10, 5), {"disk_busy": 0.9}, "balanced", None),
        ((20, 5, 5, 65, 5), {"disk_busy": 0.9}, "disk", 2),
        ((20, 5, 5, 65, 5), {"disk_busy": 0.9, "cpu_waiting": 0.8}, "cpu", 2),
        ((20, 5, 5, 65, 5), {"cpu_cores": 1.0}, "cpu", 2),
        ((20, 5, 5, 65, 5), {}, "servers", None),
        ((20, 35, 5, 5, 35), {}, "network", None),
        ((20, 65, 5, 5, 5), {"loop_late": 0.7}, "cpu", 2),
        ((20, 65, 5, 5, 5), {"loop_late": 0.1}, "network", None),
        ((40, 2, 50, 6, 2), {}, "uneven", None),
        ((36, 10, 38, 10, 6), {}, "uneven", None),
        ((36, 20, 26, 8, 10), {}, "network", None),
    ],
)
def test_the_largest_part_and_the_servers_load_decide(shares, pace, kind, node):
    """`shares` are computing, sending, waiting, committing and receiving. `pace` is the load of node 2."""
    times = StepTimes(*(share / 100 for share in shares))
    job = replace(job_with_straggler(), times=times, quick_times=times, ranks=())
    nodes = [replace(one, pace=PaceReport(**(pace if one.node == 2 else {}))) for one in healthy_nodes()]
    verdict = bottleneck_of(job, nodes)
    assert (verdict.kind, verdict.node) == (kind, node)
