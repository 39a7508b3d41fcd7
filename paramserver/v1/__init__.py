"""Protobuf and gRPC stubs. `make protos` generates them from proto/paramserver/v1."""
