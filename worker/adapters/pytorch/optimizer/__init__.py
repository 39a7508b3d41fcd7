"""Implements `DistributedOptimizer`, which trains a module through the servers. Its modules are, in reading order:

- `api`, `options`: The public class, which delegates to one participant.
- `originals`, `state_dicts`: Share groups, state and checkpoints with the script's original optimizers.
- `participant`: The base class of the participants. It holds the rules of a step, and resumes a run.
- `single_process`: The base class for a rank that is one process.
- `server_update`, `tables`: The participant whose optimizer runs on the servers, and its embedding tables.
- `padding_rows`: Stores the rows of padding keys.
- `worker_update`, `worker_options`, `own_optimizers`: The participant that runs the script's optimizer on the workers.
- `groups`: The participant for a rank that is a DDP or FSDP2 process group.
- `deadlocks`: Ends the waits of ranks whose loops are out of phase.
- `settings`, `ungrouped`, `hyperparameters`: Translate the script's optimizer for the servers.
- `gradients`: Collects the gradients during `backward()`.
- `weights`: Copies the servers' weights into the module.
- `state`: Stores and restores the objects that the script passes to `track()`.
- `collectives`, `sync_batchnorm`: A `torch.distributed` backend that communicates through the servers.
"""
