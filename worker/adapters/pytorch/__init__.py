"""Implements `paramserver.torch`, the adapter for PyTorch.

Each product has one package:

- `optimizer`: `DistributedOptimizer`, which trains a module through the servers.
- `run`: `Run`, which stores an unchanged DDP or FSDP2 job in the background.
- `diloco`: DiLoCo training.
- `embedding`: Embedding modules whose tables are on the servers.

They share two packages:

- `resume`: Reads and restores the state of a script's objects and data loaders.
- `common`: Helpers for tensors, modules, process groups and connections.
"""
