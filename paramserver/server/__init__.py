"""Implements the server process.

Start with these modules, from the outside in:

    process.py    runs the process, from its configuration (config.py) to its exit code
    node.py       starts and stops the threads, files and sockets
    assembly.py   connects the services and state machines, for real servers and the simulator
    hosting.py    creates and deletes this node's replicas
    features.py   decides which features a cluster of mixed versions may use

The packages are `rpc` (services), `lanes` (data connections), `reads`, `peers` (calls between nodes), `calls` (what all
calls share), `catalogue` (the metadata group), `shard` (data groups), `membership`, `security`, `observe` (status and
metrics) and `fault_injection`.
"""
