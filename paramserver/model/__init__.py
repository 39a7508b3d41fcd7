"""Describes a model in the terms that workers and servers share. This package does no I/O.

Read these modules first:

- `spec`: a model's tensors, optimizer, ranks and policies.
- `layout`: how the tensors are packed into one array and divided into blocks.
- `plan`: the hyperparameters that the ranks send with each step.
- `grouped_update`: the update of a block with a step's hyperparameters, clipping and absent tensors.

Each of the other modules serves one feature:

- `clocks`: the per-rank push counters of asynchronous training.
- `round_buffers` and `fragments`: buffer averaging and model names for training in rounds, such as DiLoCo.
- `companions`: the names of the internal models that support an optimizer on the workers.
- `table_limits`: the row limits of embedding tables.
- `versions`: the names and delta chains of published weights.
"""
