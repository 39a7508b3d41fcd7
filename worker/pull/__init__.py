"""Reads weights from the replicas and delivers them to training code.

The modules are, in reading order:

- `puller.py` requests blocks, and retries at other replicas.
- `replicas.py` chooses the replica for each request.
- `floors.py` remembers what a handle has read, so that it never goes back.
- `checks.py` has the checks that pulls and lookups share.
- `blocks.py` verifies and decodes each received block.
- `destination.py` fills the caller's arrays once all blocks have arrived.
- `spare_memory.py` reuses the memory of a step's result once the script has dropped it.
- `newest.py` finds the newest complete version for a reader without a rank.
- `recent.py` reads recent weights, whose blocks may differ in version.
- `parts.py` maps a subset of the tensors to their blocks.
"""
