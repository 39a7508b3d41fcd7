"""For Hugging Face Transformers: a fault-tolerant `Trainer` and its `TrainingArguments`; needs
`pip install 'paramserver[transformers]'`."""

try:
    from paramserver.worker.transformers import Trainer as Trainer
    from paramserver.worker.transformers import TrainingArguments as TrainingArguments
except ModuleNotFoundError as error:
    if error.name not in ("accelerate", "torch", "transformers"):
        raise
    raise ImportError(f"paramserver.transformers needs {error.name}: pip install 'paramserver[transformers]'") from None

__all__ = ["Trainer", "TrainingArguments"]
