"""Reads weights and rows from replicas, with the consistency that the caller requested.

- `freshness`: how current this node's replicas are.
- `pull`, `turns`: the versions and the order of pulls.
- `local_rows`, `copying`, `pages`: read rows from this node's replicas, for all handlers.
- `meter`: counts and times reads.
- `by_name`: finds a model by its name, and reads it at any node.
"""
