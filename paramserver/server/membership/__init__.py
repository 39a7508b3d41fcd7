"""Makes a server a member of its cluster, and keeps it one (I2 node-identity, I8 one-founding, I9 joining).

- `states` decides what a server does next. It is pure, and `startup` carries out its decisions.
- `lobby` gets a number for a server that has none, with its `application` to the cluster.
- `standing` finds the peers, and learns what they have on record about this server.
- `member` connects these to a server's other components. Real and simulated servers share it.
- `set_aside` keeps a data directory that the cluster no longer accepts, and prepares an empty one.
- `node_features` knows which features each node has.
- `sealing` keeps the previous release from starting on data that it would misread.
"""
