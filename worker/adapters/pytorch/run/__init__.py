"""Implements `Run`, which stores the state of an unchanged DDP or FSDP2 job in the background.

Each part imports only those below it:

- `api`: The public class.
- `loop`: Follows the script's loops, and finds the boundaries between iterations.
- `job`: What all ranks do together at the start, at a boundary and at the end.
- `store`: Where versions are stored.
- `state`: What is stored.

`paramserver.worker.publish.runs` defines the stored bytes.
"""
