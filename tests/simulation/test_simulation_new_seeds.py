"""Each commit runs a new seed of every simulation that `paramserver sim run` does not offer.

`test_simulation_search.py` does the same for the kinds that it offers. A simulation that needs fixtures
uses `new_seeds` in its own file.
"""

import pytest

from paramserver.lab.simulation.campaign import quiet
from paramserver.model.spec import Mode
from tests.simulation.closed_clusters import StartsClosed
from tests.simulation.lost_targets import run_lost_target_seed
from tests.simulation.memory_flips import run_flips_seed
from tests.simulation.publishing import run_publishing_seed
from tests.simulation.publishing_parts import run_parts_seed
from tests.simulation.publishing_runs import run_trainer_runs_seed
from tests.simulation.seeds import new_seeds
from tests.simulation.shifted_tables import run_shifted_seed
from tests.simulation.streams import MODES, run_stream
from tests.simulation.system_seeds import run_changing_seed, run_cutting_seed
from tests.simulation.table_changes import run_cohorts_seed, run_edits_seed
from tests.simulation.zones import run_zone_seed

SIMULATIONS = {
    "backup-cuts": run_cutting_seed,
    "bundles": lambda seed: run_stream(seed, Mode.SSP if seed % 2 else Mode.ASP, one_block=True),
    "closed-cluster": lambda seed: StartsClosed(seed).run(),
    "cohorts": run_cohorts_seed,
    "lost-targets": run_lost_target_seed,
    "memory-flips": lambda seed: run_flips_seed(seed, leads=seed % 2 == 1),
    "publishing": run_publishing_seed,
    "publishing-in-parts": run_parts_seed,
    "publishing-with-restarts": run_trainer_runs_seed,
    "rate-changes": run_changing_seed,
    "shifted-tables": run_shifted_seed,
    "streams": lambda seed: run_stream(seed, MODES[seed % len(MODES)]),
    "table-edits": lambda seed: run_edits_seed(seed, "paxos" if seed % 2 else "raft"),
    "zone-outage": run_zone_seed,
}


@pytest.mark.parametrize(("name", "seed"), [case for name in SIMULATIONS for case in new_seeds(name, name)])
def test_a_new_seed_passes(name, seed):
    with quiet():
        SIMULATIONS[name](seed).raise_if_failed()
