"""Embedding tables compared with torch RPC and Redis."""
