"""Protobuf and gRPC stubs. `make protos` generates them from proto/consensus/v1."""
