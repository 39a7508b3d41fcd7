"""Stores one group's share (part) of an embedding table in memory, independently of Raft, ranks and RPCs.

Keys are hashed into buckets, and a part is a range of buckets. Read the modules in this order:

    row_store.py   `RowStore`, which applies steps and serves lookups, and its read-only views
    arrays.py      the arrays of rows
    index.py       the hash index from keys to rows
    admission.py   decides when a new key gets a row
    expiry.py      evicts rows that are no longer updated
    frozen.py      preserves old rows for views
    snapshots.py   saves and restores a store

`state.py` has small shared types, and `memory.py` allocates the arrays.
"""
