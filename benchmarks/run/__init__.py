"""Measures `paramserver.torch.Run`. See benchmarks/README.md."""
