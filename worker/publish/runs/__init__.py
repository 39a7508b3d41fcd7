"""Stores the state of a `paramserver.torch.Run` as published versions. Nothing here needs PyTorch.

- `manifest` defines the bytes of a version, and divides them among the ranks.
- `history` lists the versions of a run in files, and decides which of them expire.
- `storage` reads and writes the files, in a directory or behind an fsspec URL.
- `writer` uploads a version and makes it visible.
- `reader` reads parts of a version, and `kept` finds the versions of a run.
"""
