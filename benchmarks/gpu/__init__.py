"""The benchmark of transfers between GPU and host memory: `python -m benchmarks.gpu`."""
