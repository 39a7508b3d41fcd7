"""Samples the values of tensors, to notice changes cheaply."""

from __future__ import annotations

import torch

from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.common.process_group import local_part


def is_readable(tensor: torch.Tensor) -> bool:
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter) or tensor.layout is not torch.strided:
        return False
    special = tensor.is_nested or tensor.is_meta or tensor.is_quantized or tensor.is_complex()
    # FSDP2 frees the memory of its gathered parameters.
    return not (special or internals.is_transformed(tensor)) and tensor.numel() * tensor.untyped_storage().size() > 0


def sample(tensor: torch.Tensor) -> torch.Tensor:
    """Copy about 1,000 values of this rank's part, or none if it is unreadable, without waiting for its device."""
    if not is_readable(part := local_part(tensor)):
        return torch.empty(0, device="cpu")
    return part.detach().flatten()[:: part.numel() // 1024 | 1].to(torch.float32, copy=True)
