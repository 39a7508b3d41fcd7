"""The catalogue's support for checkpoints and backups.

- `pins` records which version of a model the data groups must keep while it is saved.
- `cuts` pins all models at the same moment.
- `requests` handles a client's request for a cut, and keeps the cut from expiring in the meantime.
- `history` restores the rounds and epochs of a model from a backup.
- `opening` keeps a new cluster closed to workers until it is restored.
"""
