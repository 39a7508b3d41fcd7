"""Implements `Run`, which stores the state of an unchanged DDP or FSDP2 job in the background.

- `api`: The public class and its loops.
- `job`: What all ranks do together at the start, between two iterations and at the end.
- `pacing`, `signals`: Decide when a version is due.
- `state`, `objects`, `modules`, `loaders`, `buckets`: Get and set the state of the script's objects.
- `variables`: Warns about state that the script has not passed.
- `wrapping`: Lets the Trainer and Lightning integrations find the boundary between two steps.
- `capture`, `upload`: Copy a rank's share of the state, and send it.
- `restore`, `file`: Read a version into a job, or into a file for plain PyTorch.

`paramserver.worker.publish.runs` defines the stored bytes.
"""
