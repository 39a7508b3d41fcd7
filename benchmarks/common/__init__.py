"""Helpers that all benchmarks share: result files, Markdown tables, machine details, certificates and profiling."""
