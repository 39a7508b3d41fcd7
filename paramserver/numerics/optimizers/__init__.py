"""The optimizers that servers run: each says all about itself in a file of its own, and is listed here."""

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
"""By the name that flags, checkpoints and messages call them."""

KINDS = OPTIMIZERS | {Replace.kind: Replace}
"""The optimizers, and the update of models whose optimizer runs on the workers."""

EXPECTED = f"{either(f'{kind}()' for kind in OPTIMIZERS)} of paramserver"
"""What a call says that takes an optimizer and got something else."""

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
