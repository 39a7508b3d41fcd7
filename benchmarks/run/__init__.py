"""Measures `paramserver.torch.Run`. See docs/benchmarks/run.md."""
