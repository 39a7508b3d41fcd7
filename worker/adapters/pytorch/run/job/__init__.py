"""What all ranks do together at the start, between two iterations and at the end.

- `job`: One rank's side of a run.
- `options`, `opening`: Check the arguments, take over the run, and open the version with which the job begins.
- `groups`, `ballots`: Create the ranks' process groups, and exchange their votes.
- `decision`: What the ranks do at a boundary, as a pure function of their votes.
- `pacing`, `signals`, `loader_shield`: Decide when a version is due, and let a step finish after a signal.
- `uploads`, `milestones`: Store versions in the background, and when the script calls `keep()`.
"""
