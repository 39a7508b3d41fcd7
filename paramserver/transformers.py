"""For Hugging Face Transformers: a fault-tolerant `Trainer`, its `TrainingArguments`, and `fault_tolerant` for their
subclasses; needs `pip install 'paramserver[transformers]'`."""

try:
    from paramserver.worker.adapters.transformers.arguments import TrainingArguments as TrainingArguments
    from paramserver.worker.adapters.transformers.subclasses import fault_tolerant as fault_tolerant
    from paramserver.worker.adapters.transformers.trainer import Trainer as Trainer
except ModuleNotFoundError as error:
    if error.name not in ("accelerate", "torch", "transformers"):
        raise
    raise ImportError(f"paramserver.transformers needs {error.name}: pip install 'paramserver[transformers]'") from None

__all__ = ["Trainer", "TrainingArguments", "fault_tolerant"]
