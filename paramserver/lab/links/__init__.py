"""Injects network faults between the servers of a `Cluster`, through a TCP proxy.

- `control` is the interface that tests and chaos runs use.
- `conditions` defines the faults of one direction of a link.
- `proxy` is the proxy process. It uses a `connection` per TCP connection, and a `flow` per direction.
- `reactor` is the proxy's event loop.
"""
