"""Implements `Run`, which stores the state of an unchanged DDP or FSDP2 job in the background.

- `api`, `progress`: The public class, and how it follows the script's loops.
- `job`: What all ranks do together at the start, between two iterations and at the end.
- `groups`: Creates the process groups that they use for that.
- `pacing`, `signals`, `loader_shield`: Decide when a version is due, and let a step finish after a signal.
- `state`: Holds the script's objects, and restores them in the right order.
- `modules`, `frozen`, `optimizers`, `gradients`, `buckets`: Get and set the state of modules and optimizers.
- `repetition`: Repeats and undoes the beginning of a resumed epoch.
- `changes`: Finds, rejects or applies changes to the script's set-up.
- `witness`: Checks that the first step after a restart sees what it saw before.
- `wrapping`: Lets the Trainer and Lightning integrations find the boundary between two steps.
- `capture`, `upload`: Copy a rank's share of the state, and send it.
- `local`, `slots`: Keep frequent copies in the launcher's memory.
- `options`, `origins`, `milestones`: Where versions are kept, where a job begins, and which versions have names.
- `restore`: Reads a version into a job.
- `versions`, `file`, `saved`: Use versions outside a job, and convert them to and from files for plain PyTorch.

`paramserver.worker.publish.runs` defines the stored bytes.
"""
