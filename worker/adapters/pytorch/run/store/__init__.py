"""Where the versions of a run are stored.

- `upload`: Sends a rank's share to the servers or to files.
- `local`, `slots`: Keep frequent copies in the launcher's memory.
- `origins`: Opens the storage, and the version with which a job begins.
- `versions`, `file`, `saved`: Use versions outside a job, and convert them to and from files for plain PyTorch.
"""
