"""Compare the synchronous and asynchronous training modes. See docs/benchmarks/modes.md."""
