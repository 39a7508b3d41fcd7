"""Keeps a module's parameters and buffers equal to the values on the servers."""
