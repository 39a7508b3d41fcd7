"""The client library that training code uses through `paramserver.connect`.

`connect()` returns a `Client`. `Client.model()` returns a `Model`, which has `pull`, `push`, `push_pull` and `wait`.
The exceptions are in `paramserver.errors`, and `paramserver/__init__.py` lists the module of each public name.

The packages are, in reading order:

- `api/` has the public objects, and `types/` has their arguments and results.
- `push/` sends gradients, `pull/` reads weights, and `tables/` does both for embedding tables.
- `device/` converts and copies arrays, including those of CuPy on a GPU.
- `cluster/` finds the leaders and holds leases, and `transport/` manages the connections.
- `concurrency/` runs the client's event loop on a background thread.
- `checkpoint/` saves and loads models, and `publish/` publishes weights and follows them.
- `tracking/` captures and restores a script's own state.
- `bundled/` has the networks and data of `paramserver worker`.
- `adapters/` integrates PyTorch, JAX and other frameworks. You can read the other packages without it.

`group.py` coordinates processes that act as one worker, and `plain_data.py` serializes values without pickle.
`probe.py` records a script's steps for `paramserver rehearse` and `chaos run`. `own_rank.py` has `paramserver.rank()`.

`push/contributions.py` encodes a gradient to bytes, and `transport/push_lane.py` writes those bytes to the socket.
`push/__init__.py` lists the calls in between.
"""

import os

# gRPC reads this variable when it is first imported. With fork support enabled, gRPC's fork handlers run in every child
# of a training process, such as the workers of a torch DataLoader, and make those children hang or crash. With either
# setting, a forked child cannot use its parent's client, whose calls raise errors.Forked.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
