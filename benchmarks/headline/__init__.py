"""Measures the figures of the README, and presents them as a table and as pictures."""
