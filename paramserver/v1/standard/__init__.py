"""Generated stubs of gRPC's standard health and reflection services. Each has a descriptor pool of its own."""
