"""The gRPC handshake (introduction) in which two nodes exchange identities. Later messages use separate sockets.

`introduction` performs the checks, `service` receives the RPC, and `arguments` configures gRPC.
"""
