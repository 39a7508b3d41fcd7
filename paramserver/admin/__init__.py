"""The operations behind the operator's commands. They run in the command's process, as clients of a cluster.

- `status` collects the status of the nodes. `loads` and `stopped_groups` analyze it.
- `requests` sends changes of nodes, groups and tokens to the leader of the metadata group.
- `backup` creates and restores backups, using `cut` for a consistent view and `backup_folder` for the files.
- `certificates` and `sizing` work without a cluster.
"""
