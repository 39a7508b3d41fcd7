"""Integrates the client with training and inference frameworks.

- `pytorch`: `DistributedOptimizer`, DiLoCo and embedding tables for PyTorch.
- `lightning`: a Lightning strategy, built on `pytorch`.
- `transformers`: a Hugging Face `Trainer`, built on `pytorch`.
- `jax`: an optax-style optimizer. It is the simplest example of an adapter.
- `keras`: a DiLoCo callback for Keras 3.
- `flower`: a wrapper that lets a Flower strategy resume after a restart.
- `vllm`: a backend that loads published weights into vLLM.

The adapters share these parts, which depend on no framework:

- `local_steps`: the DiLoCo algorithm.
- `shares`: several processes that act as one rank.
- `run_identity`: distinguishes a restart from a new run with the same name.

docs/internals/extending.md explains how to add an adapter.
"""
