"""Turns pushes into log entries, and responds to them. Nothing in this package is replicated.

The unit of work is a run of consecutive blocks (`paramserver.wire.runs`). Every run takes the same route:

1. `streams.py` and `stream_registry.py` pass it to its model's `ModelPushes` (`admission.py`), which checks it.
2. `aggregation.py` admits it within the window of `block_order.py`. For asynchronous models, `async_pushes.py` does.
3. `run_sum.py` adds it to the sums of its blocks (`dense_sum.py`, `row_sum.py`). The blocks that it completes become
   one command (`summed.py`).
4. `sum_proposals.py` proposes that command, once the ranks have released it.
5. `leader.py` receives the result, and `responses.py` sends it to the ranks.
"""
