"""Lets several processes act as one rank, with each process exchanging a share of the model with the servers.

A share is a subset of the model's blocks. The first process holds the rank's lease, and the other processes push and
pull under that lease. This package does not depend on any training framework.

- `share`: Divides the blocks among the processes.
- `connections`: Connects the processes to the servers and assigns the shares.
- `initial`: Uploads a new model's initial values from the shares.
- `engines`: Pushes and pulls one share under the first process's lease.
- `rank`: Keeps the processes in agreement about the lease, results and errors.
- `checks`: Validates and clips a gradient that is divided into shares.
- `steps`: Implements synchronous and asynchronous steps.
- `rounds`: Implements DiLoCo rounds.
"""
