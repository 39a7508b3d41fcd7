"""Authenticates a server's clients and peers, and decides what they may do.

- `gate` checks the caller's role before every gRPC call.
- `readers` keeps training state from callers with a reader's token.
- `user_gate` rejects the calls of other users of this machine.
- `tokens` verifies access tokens, and `clock` provides the cluster time at which they expire.
- `credentials` configures TLS for gRPC, and `sockets` does so for the other connections.
- `handshakes` logs why a gRPC handshake failed, and `expiry` warns about certificates that will expire soon.
"""
