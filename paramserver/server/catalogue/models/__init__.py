"""Creates, loads, shards and deletes models, and changes their learning rates.

- `lifecycle` and `changes` handle requests on the catalogue's leader.
- `footprint`, `table_shifts` and `mismatch` help the leader to check and prepare a spec.
- `table`, `replacing`, `sharding` and `rates` are pure functions that the state machine calls.
"""
