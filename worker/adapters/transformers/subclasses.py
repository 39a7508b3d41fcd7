"""Makes third-party subclasses of `Trainer` and `TrainingArguments` use the parameter servers.

`fault_tolerant` creates a new class that inherits from both the third-party class and this package's class.
"""

from __future__ import annotations

import functools
import inspect
from typing import Any

import transformers

from paramserver.errors import InvalidArgument
from paramserver.worker.adapters.transformers.arguments import TrainingArguments, launcher_hidden
from paramserver.worker.adapters.transformers.trainer import Trainer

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
"""The methods whose overrides must call `super()`. Otherwise, a rank would train alone or resume at the wrong batch."""


def fault_tolerant(*classes: type) -> Any:
    """Create fault-tolerant versions of subclasses of `transformers.Trainer` and `transformers.TrainingArguments`.

    Use this function for trainers such as those of TRL. The new trainer class behaves as if it were derived from
    `paramserver.transformers.Trainer`. It also accepts the arguments `name`, `servers` and `optimizer_options`. The
    original classes are not changed.

    Example:
        ```python
        SFTTrainer, SFTConfig = fault_tolerant(SFTTrainer, SFTConfig)
        ```

    Args:
        *classes: Subclasses of `transformers.Trainer` or `transformers.TrainingArguments`.

    Returns:
        The new classes in the same order, or a single class if one was passed.

    Raises:
        InvalidArgument: An argument is not such a subclass, or it overrides a method of the training loop without
            calling `super()`. The error names the method.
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
        with launcher_hidden():  # The subclass's constructor may create TrainingArguments or initialize Accelerate.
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
        """Pickle the arguments as the original class, because the generated class cannot be imported.

        This applies to `training_args.bin` in checkpoints.
        """
        kind = original if type(self) is ported else type(self)
        return object.__new__, (kind,), self.__getstate__()

    # Copy the original class's dataclass fields to the new class. Otherwise, a dataclass derived from the new class
    # would get the defaults of Transformers instead of the original class's defaults.
    fields = original.__dataclass_fields__
    ported = _derived(original, (TrainingArguments, original), __reduce_ex__=reduce, __dataclass_fields__=fields)
    return ported


def _derived(original: type, bases: tuple[type, ...], **members: Any) -> type:
    return type(original.__name__, bases, {"__doc__": original.__doc__, "__module__": __name__, **members})
