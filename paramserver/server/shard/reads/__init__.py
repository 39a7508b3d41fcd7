"""Reads a replica's state without changing it: `blocks.py` for pulls, and `table_usage.py` for status reports."""
