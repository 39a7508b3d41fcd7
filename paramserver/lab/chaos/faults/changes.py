"""Changes the model of the asynchronous workload while its readers continue (T13 readers-follow)."""

from __future__ import annotations

import os
import time

from paramserver.lab.chaos.kinds import During, Injection, fault
from paramserver.lab.chaos.observed import ASYNCHRONOUS, CHANGE_SIGNAL
from paramserver.lab.chaos.scene import Draw, Scene


@fault("change_model", rows=(), hold_s=(0.2, 0.5), during=During.WAITS)
def change_model(scene: Scene, _draw: Draw) -> Injection:
    """The workers finish their pushes, and open the model again with a new change, which replaces it with a copy."""
    scene.begins()
    asked_s = time.monotonic()
    os.kill(scene.load.find(ASYNCHRONOUS, 0).process.pid, CHANGE_SIGNAL)

    def has_changed() -> bool:
        scene.load.check()
        return scene.load.poll_records().changed_s > asked_s

    scene.until(has_changed, f"the change of the {ASYNCHRONOUS} model")
    yield f"the {ASYNCHRONOUS} model"
