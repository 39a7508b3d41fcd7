"""Sparse embedding tables, as workers and servers both know them: specs, keys, batches and pages of rows."""
