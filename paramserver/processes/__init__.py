"""Starts and supervises child processes, for `paramserver launch` and the lab."""
