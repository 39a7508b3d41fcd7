"""Ports subclasses of the Trainer and of its arguments, by inserting our classes into their bases."""

from __future__ import annotations

import functools
import inspect
from typing import Any

import transformers

from paramserver.worker.adapters.transformers.arguments import TrainingArguments, launcher_hidden
from paramserver.worker.adapters.transformers.trainer import Trainer
from paramserver.worker.errors import InvalidArgument

_OPTIONS = ("name", "servers", "optimizer_options")
_MUST_CALL_SUPER = (
    "__init__",
    "train",
    "_inner_training_loop",
    "_init_training_state",
    "_run_epoch",
    "get_batch_samples",
    "set_initial_training_values",
)
"""An override that replaces one of these methods would train alone, or resume at another batch."""


def fault_tolerant(*classes: type) -> Any:
    """Port subclasses of `transformers.Trainer` and `transformers.TrainingArguments`, such as those of TRL.

    The ported trainer behaves as if it had been derived from `paramserver.transformers.Trainer`, and also accepts its
    arguments `name`, `servers` and `optimizer_options`. The original classes are not changed.

    Example:
        ```python
        SFTTrainer, SFTConfig = fault_tolerant(SFTTrainer, SFTConfig)
        ```

    Args:
        *classes: The classes of trainers and of their arguments.

    Returns:
        The ported classes in the same order, or a single class if one was passed.

    Raises:
        InvalidArgument: A class is of another kind, or replaces the training loop. The error names the method.
    """
    for one in classes:
        if not (isinstance(one, type) and issubclass(one, transformers.Trainer | transformers.TrainingArguments)):
            raise InvalidArgument(
                f"fault_tolerant() received {one.__name__ if isinstance(one, type) else f'a {type(one).__name__}'}",
                "pass the classes of a Trainer and of its TrainingArguments, before you create either",
            )
    ported = tuple(_trainer(one) if issubclass(one, transformers.Trainer) else _arguments(one) for one in classes)
    return ported[0] if len(ported) == 1 else ported


@functools.cache
def _trainer(original: Any) -> type:
    if issubclass(original, Trainer):
        return original
    if original is transformers.Trainer:
        return Trainer
    _check_overrides(original)
    own = inspect.signature(original.__init__).parameters

    @functools.wraps(original.__init__)
    def construct(self: Any, *positional: Any, **keywords: Any) -> None:
        self._given = {key: keywords.pop(key) for key in _OPTIONS if key in keywords and key not in own}
        with launcher_hidden():  # the subclass may create arguments, or Accelerate's state
            original.__init__(self, *positional, **keywords)

    return _derived(original, (original, Trainer), __init__=construct)


def _check_overrides(trainer: type) -> None:
    for kind in trainer.__mro__[: trainer.__mro__.index(transformers.Trainer)]:
        for name in _MUST_CALL_SUPER:
            code = getattr(inspect.unwrap(vars(kind)[name]), "__code__", None) if name in vars(kind) else None
            if code is not None and "super" not in code.co_names and "__class__" not in code.co_freevars:
                raise InvalidArgument(
                    f"{kind.__name__}.{name}() does not call super(), so it would bypass the servers",
                    f"call super().{name}(), or write the loop with paramserver.torch.DistributedOptimizer",
                )


@functools.cache
def _arguments(original: Any) -> type:
    if issubclass(original, TrainingArguments):
        return original
    if original is transformers.TrainingArguments:
        return TrainingArguments

    def reduce(self: Any, _protocol: int) -> Any:
        """A checkpoint's `training_args.bin` names the original class, because pickle cannot import this one."""
        kind = original if type(self) is ported else type(self)
        return object.__new__, (kind,), self.__getstate__()

    fields = original.__dataclass_fields__  # otherwise a further dataclass would get the defaults of Transformers
    ported = _derived(original, (TrainingArguments, original), __reduce_ex__=reduce, __dataclass_fields__=fields)
    return ported


def _derived(original: type, bases: tuple[type, ...], **members: Any) -> type:
    return type(original.__name__, bases, {"__doc__": original.__doc__, "__module__": __name__, **members})
