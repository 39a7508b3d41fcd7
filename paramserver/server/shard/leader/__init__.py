"""Turns pushes into log entries, and responds to them. Nothing in this package is replicated.

A gradient passes through these modules, in this order:

    streams.py           queues the frames that one worker (rank) sends
    stream_registry.py   routes each frame to its model
    aggregation.py       accepts, delays or rejects the frame (async_pushes.py for asynchronous models)
    block_order.py       limits which blocks may have an open sum
    open_sum.py          adds the ranks' gradients on the sum thread (row_sum.py for tables)
    sum_proposals.py     proposes the complete sum
    leader.py            passes the proposal to consensus, and receives its result
    responses.py         sends the result to the ranks
"""
