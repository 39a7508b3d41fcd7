"""The commands that run training jobs.

- `launch` runs copies of a training script. The `launcher` package implements it.
- `rehearse` checks that a script resumes exactly, and `check_gpu` checks an installation on a GPU.
- `worker` trains a bundled network as one rank.
"""
