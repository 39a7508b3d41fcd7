"""The server's end of data connections (lanes): TCP connections that carry model data outside gRPC.

- `listener`: accepts the connections, and serves push streams on them.
- `pool`: the threads that send and receive.
- `outbox`: the responses that are queued for a push stream.
- `pulls`, `prepared`: send pulled weights, and serve prepared lookups.
"""
