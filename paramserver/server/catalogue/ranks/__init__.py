"""Manages the leases that clients hold on ranks, on the initialization of models, and on pinned model versions.

`leases` decides when they expire.
"""
