"""Reads gradients from arrays of other libraries, and writes weights into them.

A NumPy array is used as it is. CuPy and PyTorch copy their own arrays from a device. Everything else that supports
DLPack (JAX, TensorFlow, ...) is read in place if it is in host memory, and through CuPy if it is on a CUDA device.
NumPy has no type for bfloat16: it is converted to float32 when it is read, and weights are rounded to it when they are
written. Only CuPy is ever imported, and only for an array on a device. Invariant: an array that cannot be used raises
InvalidArgument with the tensor's name. Must not know: layouts, servers.
"""

from __future__ import annotations

import operator
import sys
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from paramserver.common.listing import listed
from paramserver.numerics.codecs import Codec, encode
from paramserver.worker.device.dlpack import DlpackWrapper
from paramserver.worker.device.guard import guarded
from paramserver.worker.errors import DeviceFailed, InvalidArgument

if TYPE_CHECKING:
    from paramserver.worker.device.spread import Spread
    from paramserver.worker.types.tensors import Tensors

ON_HOST = frozenset({1, 3, 11, 13})
"""DLPack's kDLCPU, kDLCUDAHost, kDLROCMHost, kDLCUDAManaged: memory that the processor reads."""
CUDA = 2
FLOATS = frozenset(map(np.dtype, (np.float16, np.float32, np.float64)))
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
    """FSDP1 marks its FlatParameter and the original parameters. Gradients and the results of detach() carry no mark,
    so only their names identify them."""
    marked = any(getattr(one, "_fsdp_flattened", False) for one in (tensor, tensor._base))
    return marked or not _FSDP_NAMES.isdisjoint(str(name).split("."))


def _lacks_storage(tensor: Any) -> bool:
    # Sparse tensors get a more specific error when they are read. PyTorch copies from other devices, such as XLA.
    if str(tensor.layout) != "torch.strided" or not (tensor.is_cpu or tensor.is_cuda) or not tensor.numel():
        return False
    try:
        return not tensor.untyped_storage().data_ptr()
    except RuntimeError:  # wrapper subclasses, and tensors inside torch.func transforms
        return True


def bytes_of(tensor: Any) -> Any:
    """The bytes of a dense PyTorch tensor in logical order, as a flat uint8 tensor that may share its memory."""
    flat = tensor.detach().resolve_conj().resolve_neg().reshape(-1)
    if flat.stride(0) != 1:  # `contiguous()` ignores the stride of a single element, but `view` does not.
        flat = flat.new_empty(flat.shape).copy_(flat)
    return flat.view(sys.modules["torch"].uint8)


def on_host(arrays: Mapping[str, Any], what: str = "gradients") -> Mapping[str, Any]:
    """The same names with NumPy arrays; the mapping itself if all are. Arrays in host memory are not copied, except
    those of bfloat16. Raises InvalidArgument."""
    if not isinstance(arrays, Mapping):
        raise InvalidArgument(f"{what}: {type(arrays).__name__}", "expected a mapping of tensor names to arrays")
    if set(map(type, arrays.values())) <= {np.ndarray} and not any(map(is_bfloat16, set(map(_DTYPE, arrays.values())))):
        return arrays
    return {name: array_of(name, value) for name, value in arrays.items()}


def array_of(name: str, value: Any) -> npt.NDArray[Any]:
    """`value` as a NumPy array; bfloat16 as float32, which represents it exactly. Raises InvalidArgument."""
    array, bfloat16 = bits_of(name, value)
    return widened(array) if bfloat16 else array


def bits_of(name: str, value: Any) -> tuple[npt.NDArray[Any], bool]:
    """`value` as a NumPy array of any type, and whether it holds the bits of bfloat16. Raises InvalidArgument."""
    array, bfloat16 = (value, False) if isinstance(value, np.ndarray) else _fetched(name, value)
    return (array.view(np.uint16), True) if is_bfloat16(array.dtype) else (array, bfloat16)


def _fetched(name: str, value: Any) -> tuple[npt.NDArray[Any], bool]:
    if is_cupy(value):
        return _copied(name, value), False
    check_plain(name, value)
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(value, torch.Tensor) and not value.is_cpu:
        value = value.cpu()  # PyTorch copies from any of its devices, without CuPy.
    try:
        if hasattr(value, "__dlpack__"):
            return _exchanged(name, value)
        array = np.asarray(value)
    except (InvalidArgument, DeviceFailed):
        raise
    except Exception as error:  # every library raises classes of its own
        raise _unreadable(name, value, error) from None
    if array.dtype == object:
        raise InvalidArgument(f"tensor {name!r}: expected an array of floats, received {_of(value)}")
    return array, False


def _unreadable(name: str, value: Any, error: Exception) -> InvalidArgument:
    """`error`: what the library raised when the array was read."""
    hint = "expected an array of floats (NumPy, CuPy, or anything with DLPack; of PyTorch: tensor.detach())"
    if getattr(value, "is_meta", False):
        hint = "a tensor on the meta device has no values: load or initialize it on the CPU or a GPU first"
    elif not getattr(value, "requires_grad", True):
        hint = "expected a dense array of floats; of PyTorch: tensor.to_dense(), tensor.float()"
    kind = getattr(value, "dtype", None)
    return InvalidArgument(
        f"tensor {name!r}: {_of(value)}{'' if kind is None else f' of {kind}'} cannot be read: {error}", hint
    )


def widened(bits: npt.NDArray[np.uint16]) -> npt.NDArray[np.float32]:
    """float32 values from the bits of bfloat16."""
    words = np.asarray(bits.astype(np.uint32) << np.uint32(16))  # which makes a number of an array without dimensions
    return words.view(np.float32)


def is_bfloat16(dtype: np.dtype[Any]) -> bool:
    """Whether it is the bfloat16 of ml_dtypes, which NumPy and CuPy arrays made by JAX have."""
    return dtype.kind == "V" and dtype.name == "bfloat16"


def floats_of(name: str, array: Any) -> Any:
    """A NumPy or CuPy array in a type that the kernels know: itself, or for bfloat16 its bits as uint16. Raises
    InvalidArgument."""
    if is_bfloat16(array.dtype):
        return array.view(np.uint16)
    if array.dtype in FLOATS:
        return array
    raise InvalidArgument(f"tensor {name!r}: expected {FLOAT_NAMES}, received {array.dtype}")


def _exchanged(name: str, value: Any) -> tuple[npt.NDArray[Any], bool]:
    """`value` as an array in host memory, and whether it holds the bits of bfloat16."""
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
    try:
        import cupy  # noqa: F401
    except ImportError:
        raise InvalidArgument(
            f"tensor {name!r}: expected an array in host memory, received {_of(value)} on {where}, and CuPy, which "
            "would copy it, is not installed",
            "pip install 'paramserver[gpu]', or copy it to the host first (of PyTorch: tensor.cpu())",
        ) from None
    array, bfloat16 = _on_device(name, value)
    return _copied(name, array), bfloat16


def _copied(name: str, array: Any) -> npt.NDArray[Any]:
    """A copy of a CuPy array in host memory."""
    with guarded(f"copying tensor {name!r} to the host"):
        host: npt.NDArray[Any] = array.get()
    return host


def _on_device(name: str, value: Any) -> tuple[Any, bool]:
    """The same memory as a CuPy array, and whether it holds the bits of bfloat16. CuPy's current stream waits for the
    work that the library gave to its own. Raises InvalidArgument, DeviceFailed."""
    import cupy

    exchange = DlpackWrapper(value)
    try:
        with guarded(f"taking tensor {name!r}"):
            return cupy.from_dlpack(exchange), exchange.bfloat16
    except DeviceFailed:
        raise
    except Exception as error:
        raise _unreadable(name, value, error) from None


def cupy_of(name: str, value: Any) -> Any:
    """A CuPy array, or another library's array on CUDA, as `floats_of`. Raises as that and `_on_device`."""
    if is_cupy(value):
        return floats_of(name, value)
    check_plain(name, value)
    array, bfloat16 = _on_device(name, value)
    return array if bfloat16 else floats_of(name, array)


def _device(value: Any) -> tuple[int, int]:
    """DLPack's (device type, device number)."""
    kind, number = value.__dlpack_device__()
    return int(kind), int(number)


def on_cuda(value: Any) -> bool:
    """Whether it supports DLPack and is in the memory of a CUDA device."""
    try:
        return hasattr(value, "__dlpack_device__") and _device(value)[0] == CUDA
    except Exception:  # a tensor without memory; reading it raises a better error
        return False


def is_cupy(value: Any) -> bool:
    return type(value).__module__.partition(".")[0] == "cupy" and hasattr(value, "get")


def _of(value: Any) -> str:
    kind = type(value)
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"


def device_of(arrays: Any) -> int | None:
    """The number of the device that holds them, if all are CuPy arrays on one device."""
    if not isinstance(arrays, Mapping) or not arrays or not all(map(is_cupy, arrays.values())):
        return None
    numbers = {int(array.device.id) for array in arrays.values()}
    return numbers.pop() if len(numbers) == 1 else None


class Destination:
    """The caller's arrays that weights are copied to: of any float type and any strides, in the tensors' shapes. They
    are checked here, before anything is requested from a server. Raises InvalidArgument."""

    def __init__(
        self,
        out: Mapping[str, Any],
        shapes: Mapping[str, tuple[int, ...]],
        spread: Callable[[int], Spread] | None = None,
    ) -> None:
        """`spread`: gives, for the number of a device, what fills all arrays there at once; None if `shapes` are not
        those of a whole model."""
        if not isinstance(out, Mapping):
            raise InvalidArgument(
                f"out: {type(out).__name__}", "expected what pull(), push_pull() or buffer() gave, or name -> array"
            )
        problems = [
            f"tensor {name!r}: expected one of the model, received an unknown one" for name in _beyond(out, shapes)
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
        self._streams = {} if self._spread is not None else _streams(self._arrays.values())

    def _spread_by(self, spread: Callable[[int], Spread] | None) -> Spread | None:
        number = device_of(self._arrays)
        if spread is None or number is None or not all(one.flags.c_contiguous for one in self._arrays.values()):
            return None
        found = spread(number)
        found.begin()
        return found

    @property
    def on_host(self) -> bool:
        """Whether all arrays are in host memory: then filling them cannot fail and does not wait."""
        return not any(map(is_cupy, self._arrays.values()))

    def filled(self, weights: Tensors) -> Tensors:
        """Copy `weights` to the arrays, and return `weights`. Raises DeviceFailed, after which the arrays hold a
        mixture."""
        try:
            if self._spread is not None:
                self._spread.fill(weights.flat, list(self._arrays.values()))
                return weights
            for name, array in self._arrays.items():
                if is_cupy(array):
                    _put(array, weights[name], self._streams)
                else:
                    np.copyto(array, _as(array.dtype, weights[name]))
        except DeviceFailed as error:
            raise type(error)(f"{error.cause}; what was to be filled holds no version now", error.hint) from error
        except MemoryError as error:
            error.add_note("what was to be filled holds no version now")
            raise
        return weights


def _streams(arrays: Iterable[Any]) -> dict[int, Any]:
    """The calling thread's current stream of each device that has one of the arrays. Writing on these streams lets work
    that they were given before read the old values."""
    numbers = {int(array.device.id) for array in arrays if is_cupy(array)}
    if not numbers:
        return {}
    import cupy

    return {number: cupy.cuda.get_current_stream(number) for number in numbers}


def _put(array: Any, values: npt.NDArray[np.float32], streams: Mapping[int, Any]) -> None:
    """Copy to a CuPy array of any strides. It is done when this returns, for every stream."""
    import cupy

    with guarded("copying weights to a device"), array.device, streams[int(array.device.id)] as stream:
        # Converted on the host, because CuPy's conversions turn denormals into zeros.
        array[...] = cupy.asarray(_as(array.dtype, values))
        stream.synchronize()


def _as(dtype: np.dtype[Any], values: npt.NDArray[np.float32]) -> npt.NDArray[Any]:
    """Weights in the type of a destination, rounded to nearest; uint16 stands for the bits of bfloat16."""
    if dtype != np.uint16:
        with np.errstate(all="ignore"):
            return values.astype(dtype, copy=False)
    rounded = encode(Codec.BF16, np.ascontiguousarray(values).reshape(-1))
    return np.frombuffer(rounded, np.uint16).reshape(values.shape)


def _beyond(out: Mapping[str, Any], shapes: Mapping[str, tuple[int, ...]]) -> Iterable[str]:
    return (name for name in out if name not in shapes)


def _writable(name: str, value: Any, shape: tuple[int, ...]) -> Any:
    """Check one of the caller's arrays. Returns it, or for bfloat16 its bits. Raises InvalidArgument."""
    try:
        array = _to_write(name, value)
        if array.shape != shape:
            raise InvalidArgument(f"tensor {name!r}: expected shape {shape}, received shape {array.shape}")
        if isinstance(array, np.ndarray) and not array.flags.writeable:
            raise InvalidArgument(
                f"tensor {name!r}: expected an array that may be written, received a read-only one of {_of(value)}",
                "of PyTorch: tensor.numpy(), or of bfloat16 with NumPy 2.1 or later the tensor itself",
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
    except (InvalidArgument, DeviceFailed):
        raise
    except Exception as error:
        raise _unreadable(name, value, error) from None
    return array if bfloat16 else floats_of(name, array)
