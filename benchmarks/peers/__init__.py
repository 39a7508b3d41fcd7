"""Finds and starts the other systems (peers). Each has one `Launcher`, which all benchmarks use."""
