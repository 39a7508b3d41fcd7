"""DiLoCo without a framework: when a worker exchanges what, and what it does with the result.

The adapters for PyTorch and Keras supply a `Replica`, and call `Run.stepped` after every local step.
"""
