"""The benchmark of push and pull throughput, compared with other systems. See docs/benchmarks/push-pull.md."""
