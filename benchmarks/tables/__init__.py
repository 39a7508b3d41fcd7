"""Embedding tables compared with torch RPC and Redis. docs/benchmarks/tables.md has the method."""
