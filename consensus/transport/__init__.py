"""Carry messages between nodes.

`interface` defines a transport, and `nodes` implements it with one `peer` link per node. Two nodes first exchange
identities over `grpc`, and then send frames over `sockets`. `codec`, `messages` and `paxos_messages` encode the frames.
The other modules hold options, errors, queues and socket helpers.
"""
