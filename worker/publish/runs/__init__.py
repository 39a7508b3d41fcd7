"""Stores the state of a `paramserver.torch.Run` as published versions. Nothing here needs PyTorch.

- `manifest` defines the bytes of a version, and divides them among the ranks.
- `writer` uploads a version and makes it visible.
- `reader` reads parts of a version, such as the weights.
"""
