"""What Transformers needs from a mirrored version: the header of its weights file, and the type in config.json."""

from __future__ import annotations

import json
from collections import Counter
from typing import Any

from paramserver.worker.publish.contents import ALIGNED, Contents
from paramserver.worker.publish.names import unwrapped

CONFIG = "config.json"
DTYPES = {"F64": "float64", "F32": "float32", "F16": "float16", "BF16": "bfloat16"}
DTYPE_KEYS = ("dtype", "torch_dtype")
"""In Transformers 5 and 4."""


def safetensors_file(contents: Contents, *, unwrap: bool) -> list[bytes | memoryview]:
    """The pieces of a safetensors file, with the metadata that Transformers 4 requires. `unwrap`: remove the prefixes
    of PyTorch's wrappers, with which `from_pretrained` would initialize the model randomly."""
    names = unwrapped(contents) if unwrap else {}
    order = sorted(contents, key=lambda name: (-contents.bits(name)[0].itemsize, name))  # keeps each tensor aligned
    header: dict[str, Any] = {"__metadata__": {"format": "pt"}}
    end = 0
    for name in order:
        kind, shape, raw = contents.tensors[name]
        header[names.get(name, name)] = {"dtype": kind, "shape": shape, "data_offsets": [end, end := end + raw.size]}
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % ALIGNED)
    return [len(text).to_bytes(ALIGNED, "little") + text, *(contents.tensors[name][2].data for name in order)]


def with_dtype(config: bytes, contents: Contents) -> bytes:
    """`config`, naming the floating-point type that most of the weights have. The configuration of a quantized model
    names the type for computing, and stays as it is; so does a file that is not a Transformers configuration."""
    elements: Counter[str] = Counter()
    for name, (kind, _, _) in contents.tensors.items():
        if kind in DTYPES:
            elements[DTYPES[kind]] += contents.bits(name)[0].size
    try:
        found = json.loads(config)
    except ValueError:
        return config
    if not elements or not isinstance(found, dict) or found.get("quantization_config"):
        return config
    if "model_type" not in found and not any(key in found for key in DTYPE_KEYS):
        return config
    ((dtype, _),) = elements.most_common(1)
    for part in (one for key, one in found.items() if key.endswith("_config") and isinstance(one, dict)):
        part.update({key: dtype for key in DTYPE_KEYS if key in part})
    return json.dumps(found | dict.fromkeys(DTYPE_KEYS, dtype), indent=2).encode() + b"\n"
