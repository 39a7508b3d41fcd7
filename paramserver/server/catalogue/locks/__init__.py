"""Named locks and barriers.

`records` is the replicated state. `leases` and `barriers` run on the leader of the metadata group (group 0), and
`interface` holds the code that they share.
"""
