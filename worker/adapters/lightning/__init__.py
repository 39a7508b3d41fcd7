"""Trains PyTorch Lightning modules on the parameter servers. `paramserver.lightning` exports the public names.

- `strategy`: `ParamServerStrategy`, the entry point.
- `checks`: rejects Trainer settings that are not supported.
- `collectives`: implements barrier, broadcast and reduce through the servers.
- `progress`: saves and restores the state of the Trainer.
- `position` and `metrics`: save and restore the DataLoader's position and the logged metrics for `progress`.
"""
