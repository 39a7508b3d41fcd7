"""Collects the gradients that `backward()` computes, and checks that the script does not change them afterwards.

- `collector`: Sends a single process's gradients to the servers, during the backward pass if possible.
- `uses`: Notices that the script reads a rank's own gradient, or that a GradScaler unscales it.
- `conflicts`: Sends a step again if an early gradient carried outdated hyperparameters.
- `mean_gradients`: Extends the collector to put the mean of all ranks into `.grad`, for `local_update=True`.
- `all_reduce`: Averages the gradients through the servers, for an optimizer that runs on the workers.
- `final_gradients`: Detects changes to the gradients of a DDP or FSDP2 module.
"""
