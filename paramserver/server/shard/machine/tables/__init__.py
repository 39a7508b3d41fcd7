"""Replicates a data group's share of a model's embedding tables. That share is called a part.

Read the modules in this order:

    commands.py   encodes the rows that `leader/row_sum.py` has merged as log entries
    shard.py      applies those entries
    store/        holds the rows in memory
    alarms.py     warns about tables that drop gradients
"""
