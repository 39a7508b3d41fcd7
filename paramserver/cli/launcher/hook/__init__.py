"""Holds the `sitecustomize` module that makes warm restarts possible.

The launcher puts this directory on the PYTHONPATH of a Python worker, so it must contain no other module.
"""
