"""The objects that training code uses: `Client`, `Model`, locks, and their asyncio versions.

The modules are, in reading order:

- `client/` has `connect` and `Client`, and `model/` has `Model`. `arguments.py` checks the arguments of both.
- `aio.py` and `aio_tables.py` have the asyncio versions.
- `link.py` moves weights and gradients between a model and a GPU.
- `replaying.py` recomputes the weights of a model that was trained in rounds.
"""
