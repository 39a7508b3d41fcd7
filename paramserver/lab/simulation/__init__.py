"""Simulates training deterministically, with real server and client code that crashes and restarts.

`run_seed(seed)` returns a `Report`, and `report.raise_if_failed()` raises an error with the details of a failure. The
package builds on `paramserver.consensus.simulation`. Read the modules in this order:

* `campaign` runs many seeds and lists the kinds of simulation.
* `training` tests the data groups alone, and `system` tests complete servers and clients.
* `server`, `worker`, `changer` and `operator` are simulated processes. `calls`, `line` and `transport` connect them.
* `node` runs a `server` under the faults and checks of a simulated cluster.
* `reference` and `course` compute the expected weights.
* `elastic`, `counting`, `recipe`, `locks` and `tables` each test one feature.
* `impaired` tests the servers' policies beside one bad server.
* `unattended` tests admission, joining, healing, backups and rescues.
* `stories` and `online` invent stories, about membership and about an online service.
"""

from paramserver.lab.simulation.training import run_seed

__all__ = ["run_seed"]
