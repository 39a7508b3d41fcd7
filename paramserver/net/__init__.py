"""Networking that workers and servers share.

- `channels`: opens gRPC channels.
- `lanes`: data connections (lanes), the TCP connections that carry gradients and weights outside gRPC.
- `lane_threads`: the threads that connect a lane to an event loop.
- `flow`: shares a network link fairly among connections.
- `tls`, `tls_socket`, `tls_direct`, `tls_chain`, `tls_problems`: certificates, encrypted sockets and diagnoses.
- `identity`, `one_cluster`: checks that a call reaches the intended cluster.
- `same_user`: finds the user at the other end of a loopback connection.
- `interfaces`: finds the network interface that leads to another machine.
- `zones`: validates zone labels.
"""
