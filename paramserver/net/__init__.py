"""Networking that workers and servers share: gRPC channels, data connections (lanes), TLS and flow control."""
