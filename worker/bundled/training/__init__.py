"""Implements the training loop and the networks of `paramserver worker`.

- `train` runs one rank, as described by `config`, and reports `events`.
- `network` defines the interface that `mlp`, `cnn` and the mixed-precision wrapper `mixed` implement.
- `layers` and `convolution` hold their forward and backward operations, and `evaluate` measures accuracy.
"""
