"""`Model.stream`, which trains on each event of a partitioned stream exactly once (S28 partitions).

`source.py` is the protocol that `files.py` and `kafka.py` implement. `reader.py` cuts a source's events into batches,
and `loop.py` gives each batch to exactly one push. `stored.py` reads the offsets of all ranks.

`kafka_reader.py` and `file_reader.py` extend the reader with identities. For files, `directory.py` lists and marks
them, and `survey.py` recognizes the known ones. `patience.py` times the failures of both sources.
"""
