"""The objects that training code uses: `Client`, `Model`, locks, and their asyncio versions.

The modules are, in reading order:

- `client.py` has `connect` and `Client`. `model_admin.py` and `locks.py` implement more of its methods.
- `model.py` has `Model`, which delegates to the other `model_*.py` modules. `model_steps.py` pushes gradients, and
  `model_pull.py` reads weights.
- `aio.py` and `aio_tables.py` have the asyncio versions.
- `link.py` moves weights and gradients between a model and a GPU.
- `replaying.py` recomputes the weights of a model that was trained in rounds.
- `probe.py` records a script's steps for `paramserver rehearse` and `chaos run`.
- `group.py`, `run_identity.py`, `plain_data.py` and `arguments.py` are helpers for these modules and the adapters.
"""
