"""The client side of embedding tables.

`lookup` reads rows by key, and `gradient` prepares row gradients for a push. `loading` sends initial rows, and
`missing_rows` checks that they were loaded. `pages` reads all rows for a checkpoint. `arrays` and `recent_keys` are
helpers.
"""
