"""The commands that set up, run and administer a cluster.

- `plan` estimates its size, and `certs` creates its certificates.
- `server` runs one node. `settings` reads its options from the environment and from a TOML file.
- `status` and `health` report the cluster's state.
- `nodes`, `groups`, `rebalance`, `tokens` and `backup` administer it.
- `locks` runs a command under a distributed lock, with `lock_command` and `lock_keeper`.
"""
