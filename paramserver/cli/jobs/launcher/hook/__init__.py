"""Holds the `sitecustomize` module for warm restarts, in which a worker skips the slow import of its libraries.

The launcher puts this directory on the PYTHONPATH of a Python worker, so it must contain no other module.
"""
