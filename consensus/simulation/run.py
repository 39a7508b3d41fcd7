"""The simulator's entry points, which run a simulation and return its report.

A `Case` holds the complete settings of a run, and a seed generates a case.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from paramserver.consensus.simulation.case import Case, draw_case
from paramserver.consensus.simulation.cluster import Cluster, SimulationOptions
from paramserver.consensus.simulation.faults import Fault
from paramserver.consensus.simulation.load import LedgerLoad
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.wire import through_codec


def run_case(case: Case) -> Report:
    """Run the ledger workload under the case's faults. The same case always gives the same report and trace hash."""
    cluster = Cluster(
        seed=case.seed,
        nodes=case.node_ids,
        groups=case.specs(),
        application=LedgerLoad(seed=case.seed, clients=case.clients, commands=case.commands),
        profile=case.profile,
        plan=case.plan,
        options=case.options,
        wire=through_codec if case.profile.codec else None,
        administrator=True,
        hasty=case.hasty,
    )
    return cluster.run()


def run_seed(
    seed: int,
    *,
    options: SimulationOptions | None = None,
    profile: Profile | None = None,
    plan: Sequence[Fault] | None = None,
    size: tuple[int, int, int] | None = None,
) -> Report:
    """Run the seed's case, with any given arguments overriding its settings.

    `size` is (nodes, groups, replicas per group), and the faults are generated for that number of nodes. If `plan` is
    given, durability is `fsync` unless `options` sets another mode.
    """
    case = draw_case(seed, nodes=size[0] if size else None)
    if plan is not None:
        case = replace(case, options=replace(case.options, replicated=False))
    if size is not None:
        case = replace(case, groups=size[1], replicas=size[2])
    return run_case(
        replace(
            case,
            options=options or case.options,
            profile=profile or case.profile,
            plan=case.plan if plan is None else tuple(plan),
        )
    )
