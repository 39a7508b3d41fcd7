"""Replicates a data group's share of a model's embedding tables. That share is called a part.

Read the modules in this order:

    open_sum.py   merges the rows that the ranks send for a step
    commands.py   encodes the merged rows as log entries
    shard.py      applies those entries
    store/        holds the rows in memory
    alarms.py     warns about tables that drop gradients
    usage.py      reports the size of tables
"""
