"""`Model.stream`, which trains on each event of a partitioned stream exactly once (S28 partitions).

`source.py` is the protocol that `files.py` and `kafka.py` implement. `reader.py` cuts a source's events into batches,
and `loop.py` gives each batch to exactly one push. `stored.py` reads the offsets of all ranks.
"""
