"""Reads gradients from the arrays of any framework, and writes weights into them.

A NumPy array is used directly. CuPy and PyTorch copy their own arrays from the GPU. Any other array that supports
DLPack (JAX, TensorFlow) is read in place from host memory, or through CuPy from a CUDA device.

NumPy has no bfloat16 type, so a bfloat16 array is converted to float32 when it is read. Weights that are written into
such an array are rounded to bfloat16. Internally, a uint16 array holds the raw bfloat16 bits.

This module imports no framework except CuPy, and imports CuPy only for GPU arrays. An unusable array raises
InvalidArgument with the tensor's name.
"""

from __future__ import annotations

import operator
import sys
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from paramserver.common.listing import listed
from paramserver.errors import DeviceFailed, InvalidArgument
from paramserver.numerics.codecs import Codec, encode
from paramserver.worker.device.batches import copy_all_to_device, copy_all_to_host
from paramserver.worker.device.caller import Caller, copy_to_host, import_dlpack, is_cupy
from paramserver.worker.device.dlpack import DlpackWrapper
from paramserver.worker.device.guard import guarded
from paramserver.worker.device.installation import install_hint

if TYPE_CHECKING:
    from paramserver.worker.device.spread import Spread
    from paramserver.worker.types.tensors import Tensors

ON_HOST = frozenset({1, 3, 11, 13})
"""The DLPack device types that the CPU can read: kDLCPU, kDLCUDAHost, kDLROCMHost and kDLCUDAManaged."""
CUDA = 2
FLOATS: frozenset[np.dtype[Any]] = frozenset(map(np.dtype, (np.float16, np.float32, np.float64)))
FLOAT_NAMES = "bfloat16, float16, float32 or float64"
_DTYPE = operator.attrgetter("dtype")
DEVICE_NAMES = {2: "CUDA", 7: "Vulkan", 8: "Metal", 10: "ROCm", 14: "oneAPI"}
_FSDP_NAMES = frozenset({"_flat_param", "_fsdp_wrapped_module"})
"""Components that FSDP1 adds to the names of sharded parameters. A full state dict has neither."""


def check_plain(name: str, value: Any) -> None:
    """Reject a PyTorch tensor whose own memory does not hold all of its values. Accept every other value.

    Raises:
        InvalidArgument: The tensor is sharded, or it has no storage.
    """
    torch = sys.modules.get("torch")  # a PyTorch tensor can only exist if the caller has imported PyTorch
    tensor_type: Any = getattr(torch, "Tensor", ())
    if not isinstance(value, tensor_type):
        return
    classes = {kind.__name__ for kind in type(value).__mro__}
    if "DTensor" in classes:
        cause, hint = "a DTensor is distributed over ranks", "call tensor.full_tensor() on every rank"
    elif "ShardedTensorBase" in classes:
        cause, hint = "a ShardedTensor is distributed over ranks", "gather it first, or use a full state dict"
    elif "FakeTensor" in classes:
        cause, hint = "a FakeTensor has no values", "create the tensor outside FakeTensorMode"
    elif value.is_meta:
        cause, hint = "a tensor on the meta device has no values", "load or initialize it on the CPU or a GPU first"
    elif _is_fsdp_shard(name, value):
        cause, hint = "FSDP keeps only this rank's shard in it", "use the full state dict of the FSDP module"
    elif _lacks_storage(value):
        cause, hint = f"this {_of(value)} has no storage", "convert it to a plain tensor, for example with dequantize()"
    else:
        return
    raise InvalidArgument(f"tensor {name!r}: {cause}", hint)


def _is_fsdp_shard(name: str, tensor: Any) -> bool:
    """Return whether the tensor holds only one rank's FSDP1 shard.

    FSDP1 marks its FlatParameter and the original parameters. Gradients and detached tensors carry no mark, so they are
    recognized by name.
    """
    marked = any(getattr(one, "_fsdp_flattened", False) for one in (tensor, tensor._base))
    return marked or not _FSDP_NAMES.isdisjoint(str(name).split("."))


def _lacks_storage(tensor: Any) -> bool:
    # Skip sparse tensors, which get a more specific error when they are read. Also skip tensors on other devices, such
    # as XLA, because PyTorch copies those itself.
    if str(tensor.layout) != "torch.strided" or not (tensor.is_cpu or tensor.is_cuda) or not tensor.numel():
        return False
    try:
        return not tensor.untyped_storage().data_ptr()
    except RuntimeError:  # Wrapper subclasses and tensors inside torch.func transforms raise this.
        return True


def bytes_of(tensor: Any) -> Any:
    """Return a dense PyTorch tensor's bytes in logical order, as a flat uint8 tensor that may share its memory."""
    flat = tensor.detach().resolve_conj().resolve_neg().reshape(-1)
    # `view` below needs a stride of 1. `contiguous()` would not fix the stride of a one-element tensor, so copy the
    # tensor instead.
    if flat.stride(0) != 1:
        flat = flat.new_empty(flat.shape).copy_(flat)
    return flat.view(sys.modules["torch"].uint8)


def on_host(arrays: Mapping[str, Any], what: str = "gradients") -> Mapping[str, Any]:
    """Convert every value of a mapping to a NumPy array. Raises InvalidArgument.

    Arrays in host memory are not copied unless they are bfloat16. If nothing needs converting, the same mapping is
    returned.
    """
    if not isinstance(arrays, Mapping):
        raise InvalidArgument(f"{what}: {type(arrays).__name__}", "expected a mapping of tensor names to arrays")
    if set(map(type, arrays.values())) <= {np.ndarray} and not any(map(is_bfloat16, set(map(_DTYPE, arrays.values())))):
        return arrays
    copied, found = bits_from_gpus(arrays, what), {}
    for name, value in arrays.items():
        array, bfloat16 = copied.get(name) or bits_of(name, value)
        found[name] = widened(array) if bfloat16 else array
    return found


def bits_from_gpus(arrays: Mapping[str, Any], what: str) -> dict[str, tuple[npt.NDArray[Any], bool]]:
    """Return the result of `bits_of` for the values that CuPy reads from a GPU, which it copies in batches.

    The result is empty unless `arrays` is a dictionary, because another mapping may create each array on demand.
    """
    tensor_type = getattr(sys.modules.get("torch"), "Tensor", ())
    views: dict[str, tuple[Any, bool]] = {}
    for name, value in arrays.items() if isinstance(arrays, dict) else ():
        if is_cupy(value):
            views[name] = (value.view(np.uint16), True) if is_bfloat16(value.dtype) else (value, False)
        elif not isinstance(value, tensor_type) and on_cuda(value) and "float8" not in str(getattr(value, "dtype", "")):
            views[name] = _on_device(name, value)
    copies = copy_all_to_host([view for view, _ in views.values()], what)
    return {name: (copy, bfloat16) for (name, (_, bfloat16)), copy in zip(views.items(), copies, strict=True)}


def array_of(name: str, value: Any) -> npt.NDArray[Any]:
    """Return `value` as a NumPy array, with bfloat16 converted exactly to float32. Raises InvalidArgument."""
    array, bfloat16 = bits_of(name, value)
    return widened(array) if bfloat16 else array


def bits_of(name: str, value: Any) -> tuple[npt.NDArray[Any], bool]:
    """Return `value` as a NumPy array, and whether that array holds raw bfloat16 bits. Raises InvalidArgument."""
    array, bfloat16 = (value, False) if isinstance(value, np.ndarray) else _fetched(name, value)
    return (array.view(np.uint16), True) if is_bfloat16(array.dtype) else (array, bfloat16)


def _fetched(name: str, value: Any) -> tuple[npt.NDArray[Any], bool]:
    if is_cupy(value):
        return copy_to_host(value, f"tensor {name!r}"), False
    check_plain(name, value)
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(value, torch.Tensor) and not value.is_cpu:
        value = value.cpu()  # PyTorch copies from any of its devices, without CuPy.
    try:
        if hasattr(value, "__dlpack__"):
            return _exchanged(name, value)
        array = np.asarray(value)
    except InvalidArgument, DeviceFailed:
        raise
    except Exception as error:  # Each library raises its own exception types.
        raise _unreadable(name, value, error) from None
    if array.dtype == object:
        raise InvalidArgument(f"tensor {name!r}: expected an array of floats, received {_of(value)}")
    return array, False


def _unreadable(name: str, value: Any, error: Exception) -> InvalidArgument:
    """Build the error for an array whose library raised `error` when the array was read."""
    hint = "expected an array of floats (NumPy, CuPy, or anything with DLPack); for PyTorch, use tensor.detach()"
    if getattr(value, "is_meta", False):
        hint = "a tensor on the meta device has no values: load or initialize it on the CPU or a GPU first"
    elif not getattr(value, "requires_grad", True):
        hint = "expected a dense array of floats; for PyTorch, use tensor.to_dense() or tensor.float()"
    kind = getattr(value, "dtype", None)
    return InvalidArgument(
        f"tensor {name!r}: {_of(value)}{'' if kind is None else f' of {kind}'} cannot be read: {error}", hint
    )


def widened(bits: npt.NDArray[np.uint16]) -> npt.NDArray[np.float32]:
    """Convert raw bfloat16 bits to float32 values."""
    # Shifting a 0-d array gives a scalar, so `asarray` turns the result back into an array.
    words = np.asarray(bits.astype(np.uint32) << np.uint32(16))
    return words.view(np.float32)


def is_bfloat16(dtype: np.dtype[Any]) -> bool:
    """Return whether this is the bfloat16 type of ml_dtypes, which arrays that come from JAX use."""
    return dtype.kind == "V" and dtype.name == "bfloat16"


def floats_of(name: str, array: Any) -> Any:
    """Return a NumPy or CuPy float array unchanged, or a uint16 view if it is bfloat16. Raises InvalidArgument."""
    if is_bfloat16(array.dtype):
        return array.view(np.uint16)
    if array.dtype in FLOATS:
        return array
    raise InvalidArgument(f"tensor {name!r}: expected {FLOAT_NAMES}, received {array.dtype}")


def _exchanged(name: str, value: Any) -> tuple[npt.NDArray[Any], bool]:
    """Read `value` through DLPack. Return a host array, and whether it holds raw bfloat16 bits."""
    kind, number = _device(value)
    if kind in ON_HOST:
        exchange = DlpackWrapper(value)
        return np.from_dlpack(exchange), exchange.bfloat16
    where = f"{DEVICE_NAMES.get(kind, f'device type {kind}')}:{number}"
    if kind != CUDA:
        raise InvalidArgument(
            f"tensor {name!r}: expected an array in host memory or on CUDA, received {_of(value)} on {where}",
            "copy it to the host first",
        )
    array, bfloat16 = _on_device(name, value)
    return copy_to_host(array, f"tensor {name!r}"), bfloat16


def _on_device(name: str, value: Any) -> tuple[Any, bool]:
    """Return a CuPy view of `value`, and whether it holds raw bfloat16 bits.

    CuPy's current stream waits for the work that is queued on the other library's stream. Raises InvalidArgument or
    DeviceFailed.
    """
    try:
        import cupy  # noqa: F401
    except ImportError:
        raise InvalidArgument(
            f"tensor {name!r}: expected an array in host memory, received {_of(value)} on CUDA:{_device(value)[1]}, "
            "and CuPy, which would copy it, is not installed",
            f"{install_hint()}, or copy it to the host first (for PyTorch, use tensor.cpu())",
        ) from None
    exchange = DlpackWrapper(value)
    try:
        with guarded(f"taking tensor {name!r}"):
            return import_dlpack(exchange, _device(value)[1]), exchange.bfloat16
    except DeviceFailed:
        raise
    except Exception as error:
        raise _unreadable(name, value, error) from None


def cupy_of(name: str, value: Any) -> Any:
    """Return a CuPy view of any CUDA float array, with bfloat16 as uint16. Raises InvalidArgument or DeviceFailed."""
    if is_cupy(value):
        return floats_of(name, value)
    check_plain(name, value)
    array, bfloat16 = _on_device(name, value)
    return array if bfloat16 else floats_of(name, array)


def _device(value: Any) -> tuple[int, int]:
    """Return the DLPack device type and the device index."""
    kind, number = value.__dlpack_device__()
    return int(kind), int(number)


def on_cuda(value: Any) -> bool:
    """Return whether `value` supports DLPack and is on a CUDA device."""
    try:
        return hasattr(value, "__dlpack_device__") and _device(value)[0] == CUDA
    except Exception:  # A tensor without memory can raise here. Reading it later raises a clearer error.
        return False


def _of(value: Any) -> str:
    kind = type(value)
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"


def device_of(arrays: Any) -> int | None:
    """Return the device index if all values are CuPy arrays on the same device, and None otherwise."""
    if "cupy" not in sys.modules:
        return None
    if not isinstance(arrays, Mapping) or not arrays or not all(map(is_cupy, arrays.values())):
        return None
    numbers = {int(array.device.id) for array in arrays.values()}
    return numbers.pop() if len(numbers) == 1 else None


class Destination:
    """The caller's output arrays for weights. They must have the tensors' shapes, but may have any float type and
    strides.

    The constructor checks the arrays before any request goes to a server. It raises InvalidArgument.
    """

    def __init__(
        self,
        out: Mapping[str, Any],
        shapes: Mapping[str, tuple[int, ...]],
        spread: Callable[[int], Spread] | None = None,
    ) -> None:
        """`spread(device_index)` returns a `Spread`, which fills all arrays on that GPU with one kernel. Pass None if
        `shapes` covers only a part of the model.
        """
        if not isinstance(out, Mapping):
            raise InvalidArgument(
                f"out: {type(out).__name__}", "expected a result of pull(), push_pull() or buffer(), or a mapping"
            )
        problems = [
            f"tensor {name!r}: expected a tensor of the model, received an unknown one" for name in _beyond(out, shapes)
        ]
        problems += [
            f"tensor {name!r}: expected shape {shape}, received nothing"
            for name, shape in shapes.items()
            if name not in out
        ]
        if problems:
            raise InvalidArgument(f"out: {listed(problems)}")
        self._arrays = {name: _writable(name, out[name], shape) for name, shape in shapes.items()}
        self._spread = self._spread_by(spread)
        self._caller = None if self.on_host else Caller(self._arrays)
        """Orders the writes after the caller's kernels, which therefore still read the old values."""

    def _spread_by(self, spread: Callable[[int], Spread] | None) -> Spread | None:
        number = device_of(self._arrays)
        if spread is None or number is None or not all(one.flags.c_contiguous for one in self._arrays.values()):
            return None
        return spread(number)

    @property
    def on_host(self) -> bool:
        """Whether all arrays are in host memory. If so, filling them cannot fail or block."""
        return not any(map(is_cupy, self._arrays.values()))

    def catch_up(self) -> None:
        """Also let the kernels that the caller has queued since read the old values. Raises DeviceFailed."""
        if self._caller is not None:
            self._caller.catch_up()

    def filled(self, weights: Tensors) -> Tensors:
        """Copy `weights` into the arrays, and return `weights`. After DeviceFailed, the arrays may mix old and new
        values. Unless all arrays are `on_host`, call this on a thread of its own.
        """
        try:
            if self._caller is None:
                self._fill(weights)
            else:
                self._caller.run(lambda: self._fill(weights))
        except DeviceFailed as error:
            raise type(error)(f"{error.cause}; the output arrays may now mix two versions", error.hint) from error
        except MemoryError as error:
            error.add_note("the output arrays may now mix two versions")
            raise
        return weights

    def _fill(self, weights: Tensors) -> None:
        if self._spread is not None and self._spread.fill(weights.flat, list(self._arrays.values())):
            return
        on_gpus = {name: array for name, array in self._arrays.items() if is_cupy(array)}
        for name, array in self._arrays.items():
            if name not in on_gpus:
                np.copyto(array, _as(array.dtype, weights[name]))
        # CuPy's own conversions would flush denormals to zero.
        values = [_as(array.dtype, weights[name]) for name, array in on_gpus.items()]
        copy_all_to_device(values, list(on_gpus.values()), "weights")


def _as(dtype: np.dtype[Any], values: npt.NDArray[np.float32]) -> npt.NDArray[Any]:
    """Convert weights to `dtype`, rounding to nearest. uint16 means raw bfloat16 bits."""
    if dtype != np.uint16:
        with np.errstate(all="ignore"):
            return values.astype(dtype, copy=False)
    rounded = encode(Codec.BF16, np.ascontiguousarray(values).reshape(-1))
    return np.frombuffer(rounded, np.uint16).reshape(values.shape)


def _beyond(out: Mapping[str, Any], shapes: Mapping[str, tuple[int, ...]]) -> Iterable[str]:
    return (name for name in out if name not in shapes)


def _writable(name: str, value: Any, shape: tuple[int, ...]) -> Any:
    """Check one output array and return a writable view, with bfloat16 as uint16. Raises InvalidArgument."""
    try:
        array = _to_write(name, value)
        if array.shape != shape:
            raise InvalidArgument(f"tensor {name!r}: expected shape {shape}, received shape {array.shape}")
        if isinstance(array, np.ndarray) and not array.flags.writeable:
            raise InvalidArgument(
                f"tensor {name!r}: expected a writable array, received a read-only one of {_of(value)}",
                "for PyTorch, pass tensor.numpy(); for bfloat16, pass the tensor itself and use NumPy 2.1 or later",
            )
    except InvalidArgument as error:
        raise InvalidArgument(f"out: {error.cause}", error.hint) from None
    return array


def _to_write(name: str, value: Any) -> Any:
    if isinstance(value, np.ndarray):
        return floats_of(name, value)
    check_plain(name, value)
    if is_cupy(value) or on_cuda(value):
        return cupy_of(name, value)
    if not hasattr(value, "__dlpack__"):
        raise InvalidArgument(f"tensor {name!r}: expected a NumPy or CuPy array, received {_of(value)}")
    try:
        array, bfloat16 = _exchanged(name, value)
    except InvalidArgument, DeviceFailed:
        raise
    except Exception as error:
        raise _unreadable(name, value, error) from None
    return array if bfloat16 else floats_of(name, array)
