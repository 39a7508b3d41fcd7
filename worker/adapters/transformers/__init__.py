"""Runs the Hugging Face `Trainer` on the parameter servers. `paramserver.transformers` exports the public names.

- `trainer`: the `Trainer` subclass, which is the entry point.
- `arguments`: `TrainingArguments` that start no process group.
- `batches`: reproducible sampling and loading of each rank's batches.
- `progress`: the state of the training loop, which is stored with every step.
- `all_ranks`: the collective methods of `Accelerator`, implemented through the servers.
- `subclasses`: `fault_tolerant`, which adapts other trainers, such as those of TRL.
- `run_training`: `train`, which stores an unchanged Trainer in the background, and uses none of the above.
"""
