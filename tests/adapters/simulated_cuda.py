"""Gives a CPU build of PyTorch four simulated CUDA devices. `devices.py` imports this module, before PyTorch.

The tensors are ordinary tensors of the device type "cuda", so libraries take their real CUDA branches. As on a GPU:
- `.numpy()` raises, and so does an operator that mixes devices;
- each thread has a current device, which is 0 at first, and each device has its own random number generator;
- waiting for an event, selecting a stream and unlocking memory open the thread's current device, so they fail if
  paramserver calls them without having selected the device that they concern;
- the backward pass and its hooks run on autograd's thread of that device;
- a group of `init_process_group(NCCL)` takes no CPU tensors, and no two of its processes may use the same device.

The CPU's kernels do the arithmetic, so results are repeatable. All work is complete when its call returns, so a missing
synchronization changes no result. Memory limits, sparse tensors, CUDA graphs, Inductor, DataParallel and CuPy are not
simulated. The first import compiles `simulated_cuda.cpp` into the user's cache directory.
"""

import contextlib
import ctypes
import functools
import hashlib
import importlib.metadata
import importlib.util
import os
import subprocess
import sys
import tempfile
import threading
import traceback
import types
import warnings
from pathlib import Path

NCCL = "cuda:gloo"
"""The backend that replaces "nccl"."""
DEVICES = 4


def _load_library():
    if "torch" in sys.modules:
        raise ImportError("the simulated devices cannot be added now; import tests.adapters.devices before torch")
    root, source = Path(importlib.util.find_spec("torch").origin).parent, Path(__file__).with_suffix(".cpp")
    inputs = f"{source.read_text()} {DEVICES} {importlib.metadata.version('torch')}"
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "paramserver-tests"
    target = cache / f"simulated-cuda-{hashlib.sha256(inputs.encode()).hexdigest()[:16]}.so"
    if not target.exists():
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache) as scratch:
            command = ["c++", "-std=c++20", "-w", "-shared", "-fPIC", f"-DDEVICES={DEVICES}", source]
            command += [f"-I{root}/include", f"-I{sys.prefix}/include"]  # Conda keeps the headers in the latter.
            command += [f"-L{root}/lib", "-lc10", "-ltorch_cpu", "-o", f"{scratch}/built.so"]
            try:
                subprocess.run(command, check=True)
            except (OSError, subprocess.CalledProcessError) as error:
                raise ImportError(f"the simulated devices need a C++20 compiler named c++: {error}") from None
            os.replace(f"{scratch}/built.so", target)
    ctypes.CDLL(str(root / "lib/libtorch_cpu.so"))
    return ctypes.CDLL(str(target))


_native = _load_library()

import torch  # noqa: E402
import torch._dynamo  # noqa: E402 - it lists the functions of torch.cuda, so it comes before they are replaced
import torch.distributed as dist  # noqa: E402


def _exchange(index):
    before = _native.get_device()
    if index >= 0:
        _native.set_device(index)
    return before


def _index(device):
    return torch.cuda._get_device_index(device, optional=True)


def _opens_current_device(own):
    """Raise if paramserver makes this call while another device than `own` is current. Scripts and PyTorch may."""
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe()))
    caller = next((one for one in modules if not one.endswith((__name__, "contextlib", "stream_recorder"))), "")
    if caller.startswith("paramserver") and own not in (None, current := _native.get_device()):
        raise WrongDevice(f"{caller} works on GPU {own}, but creates a CUDA context on GPU {current}")


class WrongDevice(Exception):
    """This is no RuntimeError, because the code under test may suppress those."""


class _Runtime(dict):
    """The device for which each address is page-locked."""

    def cudaHostRegister(self, address, *_):
        self[address] = _native.get_device()
        return 0

    def cudaHostUnregister(self, address):
        _opens_current_device(self.pop(address))
        return 0


class Event:
    """A mock CUDA event that is always complete."""

    def __init__(self, *_, **__):
        self._index = None

    def record(self, stream=None):
        self._index = (stream or _current_stream()).device.index

    def wait(self, stream=None):
        pass

    def synchronize(self):
        _opens_current_device(self._index)

    def query(self):
        _opens_current_device(self._index)
        return True


class Stream:
    """A mock CUDA stream. Like PyTorch's stream, it delegates to `Event`, where tests can record the calls."""

    def __init__(self, device=None, priority=0):
        self.device = torch.device("cuda", _native.get_device() if device is None else _index(device))

    def record_event(self, event=None):
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event):
        event.wait(self)

    def wait_stream(self, stream):
        self.wait_event(stream.record_event())

    def query(self):
        return True

    def synchronize(self):
        pass


_default_streams = []
_thread = threading.local()


def _current_stream(device=None):
    index = _index(device)
    return getattr(_thread, "streams", {}).get(index, _default_streams[index])


@contextlib.contextmanager
def _using(stream):
    if stream is None:
        yield
        return
    _opens_current_device(stream.device.index)
    before = getattr(_thread, "streams", {})
    _thread.streams = before | {stream.device.index: stream}
    try:
        with torch.cuda.device(stream.device):
            yield
    finally:
        _thread.streams = before


def _install_cuda():
    cuda, nothing = torch.cuda, lambda *_, **__: None
    torch._C._cuda_getDeviceCount = lambda: DEVICES
    torch._C._cuda_getDevice, torch._C._cuda_setDevice = lambda: _native.get_device(), _exchange
    torch._C._cuda_synchronize = torch._C._cuda_emptyCache = torch.Tensor.record_stream = nothing
    torch._C._cuda_sleep = torch._C._cuda_set_sync_debug_mode = nothing
    cuda._exchange_device = cuda._maybe_exchange_device = _exchange
    cuda._initialized = True
    cuda.default_generators = tuple(torch.Generator() for _ in range(DEVICES))
    for index, generator in enumerate(cuda.default_generators):
        _native.set_generator(index, ctypes.c_void_p(generator._cdata))
    sizes = {"total_memory": 1 << 34, "multi_processor_count": 1}
    properties = types.SimpleNamespace(name="simulated", major=8, minor=0, **sizes)
    cuda.get_device_properties = lambda device=None: properties
    cuda.cudart = functools.cache(_Runtime)
    cuda.is_current_stream_capturing = lambda: False
    _default_streams.extend(map(Stream, range(DEVICES)))
    cuda.Stream, cuda.Event, cuda.stream = Stream, Event, _using
    cuda.current_stream, cuda.default_stream = _current_stream, lambda device=None: _default_streams[_index(device)]


def _install_storages():
    """A CPU build cannot create or resize a CUDA storage, which deepcopy, torch.load and FSDP2 do."""
    create, resize = torch.UntypedStorage.__new__, torch.UntypedStorage.resize_

    def created(kind, *size, **options):
        if torch.device(options.get("device") or "cpu").type != "cuda":
            return create(kind, *size, **options)
        return torch.empty(size or 0, dtype=torch.uint8, device=options["device"]).untyped_storage()

    def resized(self, size):
        if not self.is_cuda:
            return resize(self, size)
        _native.resize(ctypes.c_void_p(self._cdata), ctypes.c_size_t(size))
        return self

    torch.UntypedStorage.__new__, torch.UntypedStorage.resize_ = created, resized


def _host(value):
    """The same memory as CPU tensors."""
    if isinstance(value, list):
        return [_host(item) for item in value]
    storage = value.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), torch.device("cpu"), storage.nbytes())
    return torch.empty(0, dtype=value.dtype).set_(storage, value.storage_offset(), value.shape, value.stride())


_communicators = {}
"""The device that this process uses in each group."""


def _backend(group, tensor):
    backend = group._get_backend(tensor.device)
    if group.group_name not in _communicators:
        device_indexes = [torch.zeros(1) for _ in range(group.size())]
        backend.allgather([device_indexes], [torch.tensor([float(tensor.device.index)])]).wait()
        if len({index.item() for index in device_indexes}) < len(device_indexes):
            raise dist.DistBackendError(f"NCCL error: Duplicate GPU detected: several ranks on {tensor.device}")
        _communicators[group.group_name] = tensor.device
    if (own := _communicators[group.group_name]) != tensor.device:
        raise dist.DistBackendError(
            f"rank {group.rank()} has used {own} in this group, and now passes a tensor on {tensor.device}; "
            "NCCL would wait for a second communicator that the other ranks never create"
        )
    return backend


def _install_collectives():
    def options(kind, **values):
        instance = kind()
        for name, value in values.items():
            setattr(instance, name, dist.ReduceOp(dist.ReduceOp.RedOpType(value.op())) if name == "reduceOp" else value)
        return instance

    def run(group, tensor, method, *arguments):
        work = getattr(_backend(dist.ProcessGroup.unbox(group), tensor), method)(*arguments)
        work.wait()
        return work.boxed()

    def broadcast_(tensors, group, root, *_):
        source = options(dist.BroadcastOptions, rootRank=root)
        return tensors, run(group, tensors[0], "broadcast", _host(tensors), source)

    def allreduce_(tensors, group, operation, *_):
        run(group, tensors[0], "allreduce", _host(tensors), options(dist.AllreduceOptions, reduceOp=operation))
        future = torch.futures.Future()
        future.set_result(tensors)
        return tensors, torch._C._distributed_c10d._create_work_from_future(future).boxed()

    def allgather_(outputs, inputs, group, *_):
        return outputs, run(group, inputs[0], "allgather", _host(outputs), _host(inputs))

    def _allgather_base_(output, own, group, *_):
        return output, run(group, own, "_allgather_base", _host(output), _host(own))

    def allgather_into_tensor_coalesced_(outputs, inputs, group, *_):
        return [_allgather_base_(*pair, group)[1] for pair in zip(outputs, inputs, strict=True)][-1]

    def _reduce_scatter_base_(output, own, group, operation, *_):
        reduction = options(dist.ReduceScatterOptions, reduceOp=operation)
        return output, run(group, own, "_reduce_scatter_base", _host(output), _host(own), reduction)

    def alltoall_base_(output, own, group, received, sent, *_):
        return run(group, own, "alltoall_base", _host(output), _host(own), received, sent, dist.AllToAllOptions())

    def barrier(tensor, group, *_):
        return dist.ProcessGroup.unbox(group)._get_backend(tensor.device).barrier().boxed()

    def new_group(*arguments, backend=None, **keywords):
        """PyTorch 2.10 adds NCCL to the mesh of a gloo group."""
        return dist.new_group(*arguments, backend=backend and backend.replace("nccl", "gloo"), **keywords)

    dist.device_mesh.new_group = new_group
    dist.Logger.set_runtime_stats_and_log = lambda _: None  # DDP's statistics need CUDA's timers
    library = torch.library.Library("c10d", "IMPL")
    kernels = broadcast_, allreduce_, allgather_, _allgather_base_, allgather_into_tensor_coalesced_
    with warnings.catch_warnings(action="ignore"):  # about replacing a kernel
        for kernel in (*kernels, _reduce_scatter_base_, alltoall_base_, barrier):
            library.impl(kernel.__name__, kernel, "CUDA")
    return library


_install_cuda()
_install_storages()
_collectives = _install_collectives()
