"""Implements the arithmetic that must give bit-identical results on every machine.

The modules, in reading order:

- `types`: the array types, the codec numbers and the size limits.
- `codecs`: encodes blocks of floats as fp32, bf16 or fp16.
- `gradient_codecs`: compresses gradients with int8 quantization or top-k sparsification.
- `sum_tree`: adds the gradients of the ranks in a fixed order.
- `norms`: computes gradient norms for clipping.
- `optimizers`: the optimizers that servers run on dense weights.
- `tables`: the keys, gradients and optimizers of sparse embedding tables.
- `kernels`: an optional C extension that computes the same results faster.
"""
