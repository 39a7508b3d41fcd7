"""Detects corrupt replicas. `divergence.py` acts on the findings of `digests.py` and `scrubbing.py`."""
