"""Pinned versions for checkpoints and backups, and the history of restored models."""
