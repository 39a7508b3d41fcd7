"""The Hugging Face Transformers integration. It needs `pip install 'paramserver[transformers]'`.

`train` stores the state of any unchanged Trainer in the background. `Trainer` and `TrainingArguments` store every step
instead, and `fault_tolerant` does that for subclasses of the original classes.
"""

from paramserver.worker.adapters.versions import require as _require

try:
    _require(__name__, "torch", "transformers", "accelerate")
    from paramserver.worker.adapters.transformers.arguments import TrainingArguments as TrainingArguments
    from paramserver.worker.adapters.transformers.run_training import train as train
    from paramserver.worker.adapters.transformers.subclasses import fault_tolerant as fault_tolerant
    from paramserver.worker.adapters.transformers.trainer import Trainer as Trainer
except ModuleNotFoundError as error:
    if error.name not in ("accelerate", "torch", "transformers"):
        raise
    raise ImportError(f"paramserver.transformers needs {error.name}: pip install 'paramserver[transformers]'") from None

__all__ = ["Trainer", "TrainingArguments", "fault_tolerant", "train"]
