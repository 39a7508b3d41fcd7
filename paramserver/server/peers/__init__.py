"""The calls between the nodes of a cluster, apart from the messages of consensus.

- `groups`: the known members and leaders of all Raft groups.
- `execute`, `node_client`, `orders`: how the metadata group's leader controls other nodes.
- `unary_client`, `relay`: send a call to another node, directly or through a third one.
"""
