"""Turns pushes into log entries, and responds to them. Nothing in this package is replicated.

A frame passes from `streams.py` through `stream_registry.py` to `aggregation.py` (`async_pushes.py` for asynchronous
models), which admits it within the window of `block_order.py`. `open_sum.py` adds it (`row_sum.py` for tables), and
`sum_proposals.py` proposes the sum. `leader.py` receives the result, and `responses.py` sends it to the ranks.
"""
