"""The optimizers that servers run on dense weights.

Start with `interface.py`, which defines their base class. Each other module implements one optimizer, and `sgd.py` is
the simplest. A new optimizer must also be added to `OPTIMIZERS`.
"""

from paramserver.common.listing import either
from paramserver.numerics.optimizers.adagrad import Adagrad, adagrad
from paramserver.numerics.optimizers.adam import Adam, adam
from paramserver.numerics.optimizers.adamw import AdamW, adamw
from paramserver.numerics.optimizers.interface import OptimizerSpec
from paramserver.numerics.optimizers.momentum import Momentum, momentum
from paramserver.numerics.optimizers.replace import Replace
from paramserver.numerics.optimizers.rmsprop import RMSprop, rmsprop
from paramserver.numerics.optimizers.sgd import Sgd, sgd

OPTIMIZERS: dict[str, type[OptimizerSpec]] = {one.kind: one for one in (Sgd, Momentum, Adam, AdamW, Adagrad, RMSprop)}
"""The optimizers by the name that they have in flags, checkpoints and messages."""

KINDS = OPTIMIZERS | {Replace.kind: Replace}
"""All optimizers and `Replace`, which a model uses when its real optimizer runs on the workers."""

EXPECTED = f"{either(f'{kind}()' for kind in OPTIMIZERS)} of paramserver"
"""The list of valid choices, for the error message about an argument that is not an optimizer."""

__all__ = [
    "EXPECTED",
    "KINDS",
    "OPTIMIZERS",
    "Adagrad",
    "Adam",
    "AdamW",
    "Momentum",
    "OptimizerSpec",
    "RMSprop",
    "Replace",
    "Sgd",
    "adagrad",
    "adam",
    "adamw",
    "momentum",
    "rmsprop",
    "sgd",
]
