"""Implements `track()`, which stores the script's state with every step and restores it after a restart.

The stored state of one rank at one step is called a record. The modules are, in reading order:

- `tracking`: Follows the script's loop, and decides when to store and restore a record.
- `record_finder`: Finds the record from which a restarted rank resumes.
- `iterations`, `carried`: Define which iterations a restart can repeat exactly, and warn about other loops.
- `continuation`, `gathers`: Keep a restarted rank in phase if an iteration has several steps.
- `optimizer_state`: Captures and loads one optimizer's part of a record.
- `tracked_loader`: Reports the fetches of a loader, and lets a script look at a batch before its loop.
- `followers`: Resumes a loop that has several optimizers.
- `large_objects`: Moves objects that are too large for a record into the shared state.
- `shared_state`: Stores state that is equal on all ranks, with each rank uploading a part of it.
- `boundary`: Notices an interrupted iteration, which must not be stored.
- `server_state`, `moments`: Present the servers' optimizer state as PyTorch's.
"""
