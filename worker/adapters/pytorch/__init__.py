"""The parts of `paramserver.torch.DistributedOptimizer`."""
