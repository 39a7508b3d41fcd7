"""Makes a server a member of its cluster, and keeps it one (I2 node-identity, I8 one-founding).

- `lobby` gets a number for a server that has none, with its `application` to the cluster.
- `member` runs the first start and the wait for admission. Real and simulated servers share it.
- `standing` finds out why a handshake with a peer fails, and what this server must do about it.
- `set_aside` keeps a data directory that the cluster no longer accepts, and prepares an empty one.
- `node_features` knows which features each node has.
"""
