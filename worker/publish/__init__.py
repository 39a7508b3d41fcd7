"""Publishes weights as atomic, numbered versions, and lets readers follow them.

- `publisher`, `subscriber` and `weights` are the public API, and `awaited` is its asyncio version.
- `contents` and `deltas` define the bytes of a version and the difference between two versions.
- `publishing` and `staging` send a version. `parts` and `sharded` do so from several processes.
- `version_reader` downloads versions, and `held` caches them.
- `table_following` and `table_readers` give readers embedding tables.
- `checkpoints` reads weights from files. `files`, `export` and `compression` write them.
- `runs` stores the state of a `Run` in the same way.
- `connection`, `names` and `vllm_check` are helpers.
"""
