"""Implements `paramserver.torch`, the adapter for PyTorch.

`DistributedOptimizer` trains a module through the servers. Its modules are, in reading order:

- `optimizer`: The public class, which delegates to one participant.
- `originals`, `state_dicts`: Share groups, state and checkpoints with the script's original optimizers.
- `participant`: The base class of the participants. It holds the rules of a step, and resumes a run.
- `single_process`: The base class for a rank that is one process.
- `server_update`: The participant whose optimizer runs on the servers.
- `worker_update`, `own_optimizers`: The participant that runs the script's optimizer on the workers.
- `groups`: The participant for a rank that is a DDP or FSDP2 process group.
- `settings`, `ungrouped`, `hyperparameters`: Translate the script's optimizer for the servers.
- `gradients`: Collects the gradients during `backward()`.
- `weights`: Copies the servers' weights into the module.
- `state`: Stores and restores the objects that the script passes to `track()`.

The other features are:

- `run`: `Run`, which stores an unchanged DDP or FSDP2 job in the background.
- `diloco`, `diloco_replica`: DiLoCo training.
- `embeddings`, `embedding_collections`, `sparse_features`, `tables`, `table_names`: Embedding tables on the servers.
- `probe`: The workers' part of `paramserver rehearse`.
- `collectives`: A `torch.distributed` backend that communicates through the servers.

The helper modules are `connection`, `internals`, `module_tensors`, `options`, `process_group`, `run_facts` and
`sync_batchnorm`.
"""
