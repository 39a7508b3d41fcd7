"""The catalogue's support for checkpoints and backups.

- `pins` records which version of a model the data groups must keep while it is saved.
- `cuts` pins all models at the same moment.
- `history` restores the rounds and epochs of a model from a backup.
"""
