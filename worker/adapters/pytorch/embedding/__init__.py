"""Implements the embedding modules whose tables are on the servers.

- `modules`: `Embedding` and `EmbeddingBag`.
- `placeholder`: Rejects writes to the parameter that represents a table.
- `collections`, `sparse_features`: Collections that look up many tables in one exchange, and their input.
- `conversion`, `plain`: Convert TorchRec's collections to ours, and back.
- `prefetching`: Announces the next batch of a data loader.
- `table_names`: Makes errors name the user's tables.
"""
