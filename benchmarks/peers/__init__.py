"""Finds and starts the other systems, for all benchmarks that compare with them."""
