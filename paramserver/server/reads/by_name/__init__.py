"""Reads a model's rows and tensors by name at any server (R13 reads-by-name). The handlers are in `rpc/reader.py`.

- `models`: finds the model that has a name now.
- `reads`: checks a request, divides it among the groups, and encodes the response.
- `replicas`: fetches the pieces of a read at one version, from this node's replicas or from other nodes.
- `direct`, `probes`: the short path for rows that this node has, and its quorum reads.
- `routing`, `attempts`: choose a group's replica, and repeat a failed read.
"""
