"""Implements the demos, each of which trains on local processes, kills some of them, and checks the result.

`driver` holds what all demos share. `steps` (checked by `checks`), `rounds` and `tables` are the three scenarios.
`rounds_worker` and `tables_worker` are the training programs of the last two.
"""
