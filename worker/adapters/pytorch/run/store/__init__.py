"""Where the versions of a run are stored.

- `upload`, `watch`: Send a rank's share to the servers or to files, and notice if they hang.
- `local`, `slots`, `places`: Keep frequent copies in the memory of this launcher and of the next machine's.
- `versions`, `file`, `saved`: Use versions outside a job, and convert them to and from files for plain PyTorch.
"""
