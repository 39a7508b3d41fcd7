"""Where the versions of a run are stored.

- `upload`, `watch`: Send a rank's share to the servers or to files, and notice if they hang.
- `local`, `slots`: Keep frequent copies in the launcher's memory.
- `versions`, `file`, `saved`: Use versions outside a job, and convert them to and from files for plain PyTorch.
"""
