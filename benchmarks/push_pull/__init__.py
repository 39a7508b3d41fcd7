"""The benchmark of push and pull throughput, compared with other systems. See benchmarks/README.md."""
