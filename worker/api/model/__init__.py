"""`Model`, the handle to a model on the servers.

- `model.py` has the public class, which delegates to its components. `handle.py` holds the state that they share.
- `steps.py` pushes gradients, which `handover.py` takes tensor by tensor. `loop.py` runs the training loop.
- `pull.py` reads weights.
- `rounds.py`, `tables.py` and `gather.py` implement rounds, embedding tables and `Model.gather`.
- `shares.py` uploads values that are identical on all ranks. `waits.py` lets an adapter inspect and end a wait.
- `creation.py`, `changes.py` and `rank_holders.py` open a model: they create it, change it and wait for its rank.
"""
