"""Turns pushes into log entries, and responds to them. Nothing in this package is replicated.

A gradient passes through these modules, in this order:

    streams.py       queues the frames that one worker (rank) sends
    leader.py        accepts streams while this replica leads
    aggregation.py   accepts, delays or rejects each frame (async_pushes.py for asynchronous models)
    open_sum.py      adds the ranks' gradients on the sum thread (row_sum.py for tables)
    responses.py     sends the result to the ranks
"""
