"""Stores the versions of a `paramserver.torch.Run`, on the servers or in files. Nothing here needs PyTorch.

- `manifest` defines the bytes of a version, and divides them among the ranks.
- `history` defines the list of a run's versions, and decides which of them expire.
- `storage` reads and writes files, in a directory or behind an fsspec URL. `lists` finds a run and its list there.
- `reader` reads parts of a version, and `kept` opens the versions of a run.
- `store` is the interface through which a job stores versions. `file_store` and `server_store` implement it, and
  `writer` has the latter's requests.
- `opening` chooses the store for a job or a command.
"""
