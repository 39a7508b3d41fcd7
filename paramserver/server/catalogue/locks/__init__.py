"""Named locks and barriers.

`records` is the replicated state. `leases` and `barriers` run on the catalogue's leader, and use `interface`.
"""
