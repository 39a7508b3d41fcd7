"""The client's knowledge of its cluster, and its calls for metadata, leases and locks.

- `discovery` finds the nodes and listens for leader announcements, and `routing` caches each group's leader.
- `network` keeps calls away from servers of other clusters, and `leader_calls` retries a call at a group's leader.
- `catalogue` makes the calls to the metadata group (group 0), and `session` stores the client's identity.
- `rank_lease` holds a worker's rank, and `rank_values` gathers and stores small per-rank values.
- `locks` implements locks and barriers.
- `fragments` and `companions` find the internal models that belong to a name.
- `awaited_ranks` identifies stragglers and whether they live, and `file_limit` checks the limit on open files.
"""
