"""A standard PyTorch job with `DistributedOptimizer` or `Run`, which `benchmarks.compare` times."""
