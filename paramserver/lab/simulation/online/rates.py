"""Tracks which learning rates a push may get.

`set_learning_rate` multiplies all declared rates of a model by one *factor*. Several factors are possible while a call
is in progress, or after it has timed out.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from paramserver.consensus.simulation.errors import Violated


@dataclass(eq=False)
class Setting:
    factor: float
    is_settled: bool = False
    """Whether the call can no longer take effect after a later call."""
    until_step: float = math.inf
    """The first step for which a later setting is known to apply. In asynchronous training, it is 0 or infinite."""
    replaces: tuple[Setting, ...] = ()


class Rates:
    def __init__(self) -> None:
        self._settings = [Setting(1.0, is_settled=True)]

    def factors(self, step: int) -> set[float]:
        return {setting.factor for setting in self._settings if step < setting.until_step}

    def begin(self, factor: float) -> Setting:
        """Note the start of a call that sets the factor."""
        setting = Setting(factor, replaces=tuple(one for one in self._settings if one.is_settled))
        self._settings.append(setting)
        return setting

    def confirm(self, setting: Setting, first_step: int) -> None:
        setting.is_settled = True
        for earlier in setting.replaces:
            earlier.until_step = min(earlier.until_step, first_step)

    def report(self, factor: float, first_step: int) -> None:
        """Note the factor that the servers report while no call is in progress. All later pushes must get it.

        A call that has timed out may still take effect, because the servers report only changes whose step is final.
        """
        possible = {setting.factor for setting in self._settings if setting.until_step == math.inf}
        if factor not in possible:
            raise Violated(f"rates: the model reports {factor:g} times its declared rates, not {sorted(possible)}")
        self.confirm(self.begin(factor), first_step)

    def are_settled(self) -> bool:
        return all(setting.is_settled for setting in self._settings)

    def limits(self) -> dict[Setting, float]:
        """Return what is certain now, for `restored`."""
        return {setting: setting.until_step for setting in self._settings}

    def restored(self, limits: dict[Setting, float]) -> Rates:
        """Return the rates of a model that was copied at some time after `limits` was called."""
        rates = Rates()
        rates._settings = [
            replace(setting, is_settled=True, until_step=limits.get(setting, math.inf)) for setting in self._settings
        ]
        return rates
