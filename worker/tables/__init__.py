"""The client side of embedding tables.

`prepared_lookups` reads rows by key, with `server_choice`, `legs`, `exchange`, `division` and `connection_pool`.
`lookup` does so over gRPC. `gradient` prepares row gradients for a push. `loading` sends initial rows, and
`missing_rows` checks that they were loaded. `pages` reads all rows for a checkpoint. `arrays` and `recent_keys` are
helpers.
"""
