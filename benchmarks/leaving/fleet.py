"""Emulates an autoscaling group that can scale in."""

from __future__ import annotations

import time
from collections.abc import Iterable

from benchmarks.unattended.fleet import SERVERS, Fleet
from paramserver.lab.cluster import PARAMSERVER
from paramserver.processes.errors import ProcessError

POLL_S = 0.05


class ShrinkingFleet(Fleet):
    def scale_in(self, places: Iterable[int], notice_s: float) -> list[float]:
        """Run the machines' shutdown scripts at once, and end each machine after its own. Return their durations."""
        scripts, began_s, durations_s = {}, time.monotonic(), []
        for place in places:
            old = self.machines[place]
            drain = ["node", "drain", f"--data-dir={old.data_dir}", f"--servers={SERVERS}", f"--timeout={notice_s}"]
            scripts[place] = self._child(f"{old.server.name}-shutdown", old.host, [*PARAMSERVER, *drain])
            scripts[place].start()
        while scripts:
            time.sleep(POLL_S)
            for place in [place for place, script in scripts.items() if not script.running]:
                if (script := scripts.pop(place)).code:
                    raise ProcessError(f"{script.name} exited with {script.code}", script.last_words())
                durations_s.append(time.monotonic() - began_s)
                self.vanish([place])
                self.launch(())  # This deletes the machine's DNS record.
        return durations_s
