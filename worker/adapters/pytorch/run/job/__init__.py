"""What all ranks do together at the start, between two iterations and at the end.

- `job`: One rank's side of a run.
- `groups`: Creates the process groups that the ranks use.
- `pacing`, `signals`, `loader_shield`: Decide when a version is due, and let a step finish after a signal.
- `options`, `milestones`: Where versions are kept, and which versions have names.
"""
