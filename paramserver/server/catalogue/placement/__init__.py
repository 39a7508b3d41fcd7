"""Manages the cluster's nodes and the placement of replicas on them.

`records` and `facts` are the replicated state. The other modules run on the catalogue's leader:
- `administration` handles an operator's request, starting with a survey of the cluster (`observations`).
- `planning`, `replacing` and `rebalancing` turn the request into a plan, and `balance` chooses the nodes.
- `draining` checks and records that nodes leave.
- `replica_moves` carries out the recorded moves.
- `absences` counts how long nodes lag, `healing` chooses the repairs and the moves of drains, and `healer` starts them.
- `registrar` records the cluster's random id and the nodes' features.
- `joining` numbers the servers that join automatically.
- `moved` detects nodes whose address has changed.
"""
