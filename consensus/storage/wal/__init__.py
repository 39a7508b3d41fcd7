"""Implement the write-ahead log that all groups of a node share.

The log is a sequence of preallocated files called *segments*. A segment holds *batches*, one or more per write. A
batch holds *records*, such as a log entry or a vote. Each segment starts with a *head*, a table of the state of all
groups. An entry is *live* until it is overwritten or released after a snapshot. A segment without live entries is
recycled.

The modules, in reading order:

* `records`, `batches` and `tables` define the format on disk.
* `wal` writes the log. It uses `append` to build batches, `segments` to manage files, `live_entries` to track entries,
  `rewrite` to free nearly empty segments, and `entry_reader` to read payloads back.
* `recovery` reads the log at startup. It uses `salvage` for corrupt batches and `replay` to rebuild each group's state.
  `opening` passes the result to `wal`.
"""
