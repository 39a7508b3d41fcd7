"""Implements the embedding modules whose tables are on the servers.

- `modules`: `Embedding` and `EmbeddingBag`.
- `collections`, `sparse_features`: Collections that look up many tables in one exchange, and their input.
- `table_names`: Makes errors name the user's tables.
"""
