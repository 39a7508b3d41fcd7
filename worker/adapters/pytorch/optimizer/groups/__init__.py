"""Lets a DDP or FSDP2 process group act as one rank of `DistributedOptimizer`.

Each process exchanges only a part of the model with the servers, called its share. The `worker.shares` package
implements that protocol, and this package connects it to PyTorch.

- `multi_process`: Opens the model and runs each step.
- `group_weights`: Copies gradients out of the module and weights into it.
- `group_model`: Provides `optimizer.model` and `track()` in every process.
"""
