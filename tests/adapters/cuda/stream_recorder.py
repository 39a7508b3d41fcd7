"""Records the operators, streams and events of CUDA code, and finds the races that an asynchronous device could have.

Each stream has a vector clock, and so has the host. An access to memory must follow the last write to it, and a write
must also follow all reads. That holds if the clock of the accessing stream, or of the host, has reached those accesses.
"""

import contextlib
import threading
from collections import Counter, defaultdict
from concurrent import futures

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

WAITING = ("equal", "_local_scalar_dense", "nonzero")
"""These operators return a result to the host."""


class Recorder:
    def __init__(self):
        self.faults = []
        self.counts = Counter()
        """Counts host waits, copies and bytes per direction, and records the size of the largest result."""
        self.copy_streams = set()
        self.operators = []
        """The name of each operator on a device, and the types of its tensors there."""
        self._lock, self._background = threading.RLock(), threading.local()
        self._host, self._clocks, self._events = Counter(), defaultdict(Counter), {}
        self._storages, self._pinned = {}, set()
        self._written, self._read = {}, defaultdict(dict)
        self._owner, self._foreign, self._announced = {}, set(), set()

    @contextlib.contextmanager
    def recording(self, monkeypatch):
        with monkeypatch.context() as patch:
            for owner, name in ((torch.cuda.Event, "record"), (torch.cuda.Event, "wait")):
                patch.setattr(owner, name, self._with_hook(getattr(owner, name), getattr(self, f"_{name}")))
            patch.setattr(
                torch.cuda.Event, "synchronize", self._with_hook(torch.cuda.Event.synchronize, self._synchronize)
            )
            patch.setattr(torch.cuda.Stream, "synchronize", self._with_hook(torch.cuda.Stream.synchronize, self._drain))
            patch.setattr(torch.cuda, "synchronize", self._with_hook(torch.cuda.synchronize, self._drain_all))
            patch.setattr(
                torch.Tensor, "record_stream", self._with_hook(torch.Tensor.record_stream, self._record_stream)
            )
            submit = futures.ThreadPoolExecutor.submit
            patch.setattr(futures.ThreadPoolExecutor, "submit", lambda pool, *call: submit(pool, self._job, *call))
            with _Operators(self):
                yield self
        if self._foreign - self._announced:
            self.faults.append("memory that another stream uses could be reused, because record_stream is missing")

    def _with_hook(self, original, hook):
        def both(*arguments):
            original(*arguments)
            with self._lock:
                hook(*arguments)

        return both

    def _job(self, function, *arguments):
        self._background.active = True
        with _Operators(self):
            return function(*arguments)

    def _record(self, event, stream):
        self._events[id(event)] = event, self._clocks[stream].copy()

    def _wait(self, event, stream):
        self._clocks[stream] |= self._events[id(event)][1]

    def _synchronize(self, event):
        self._waited(self._events[id(event)][1])

    def _drain(self, stream):
        self._waited(self._clocks[stream])

    def _drain_all(self, *_):
        for stream in list(self._clocks):
            self._drain(stream)

    def _waited(self, clock):
        self._host |= clock
        self.counts["waits"] += not hasattr(self._background, "active")

    def _record_stream(self, tensor, stream):
        self._announced.add((self._key(tensor), stream))

    def _key(self, tensor):
        storage = tensor.untyped_storage()
        self._storages.setdefault(storage.data_ptr(), storage)  # Keeping it keeps its address unique.
        return storage.data_ptr()

    def operator(self, operator, arguments, keywords, result):
        name, schema = operator.__name__.partition(".")[0], operator._schema
        given = dict(zip((argument.name for argument in schema.arguments), arguments, strict=False)) | keywords
        changed = [
            given.get(argument.name)
            for argument in schema.arguments
            if argument.alias_info and argument.alias_info.is_write
        ]
        reads, created = _tensors(given), [] if changed else _tensors(result)
        if operator.is_view or name in ("_unsafe_view", "record_stream") or not (tensors := reads + created):
            return
        with self._lock:
            if given.get("pin_memory"):
                self._pinned.add(self._key(result))
            if not (on_device := [operand for operand in tensors if operand.is_cuda]):
                self._access(name, None, self._host, reads, _tensors(changed))
                return
            stream = torch.cuda.current_stream(on_device[0].device)
            clock = self._clocks[stream]
            clock |= self._host
            clock[stream] += 1
            self.operators.append((name, {operand.dtype for operand in on_device}))
            for tensor in (output for output in created if output.is_cuda):
                self._owner.setdefault(self._key(tensor), stream)
                self.counts["largest result"] = max(self.counts["largest result"], tensor.nbytes)
            self._foreign |= {
                (key, stream) for key in map(self._key, on_device) if self._owner.get(key, stream) != stream
            }
            self._access(name, stream, clock, reads, _tensors(changed) + created)
            on_host = [operand for operand in tensors if operand.is_cpu and (operand.dim() or "copy" in name)]
            if on_host:
                direction = (_tensors(changed) + created)[0].device.type
                self.counts[f"copies to {direction}"] += len(on_host)
                self.counts[f"bytes to {direction}"] += sum(operand.nbytes for operand in on_host)
            if on_host and given.get("non_blocking") and self._pinned.issuperset(map(self._key, on_host)):
                self.copy_streams.add(stream)
            else:
                for _ in range(len(on_host) + (name in WAITING)):
                    self._waited(clock)

    def _access(self, name, stream, clock, reads, writes):
        earlier = [self._written.get(self._key(tensor)) for tensor in reads + writes]
        earlier += [access for tensor in writes for access in self._read[self._key(tensor)].items()]
        if any(clock[other] < time for other, time in filter(None, earlier)):
            self.faults.append(f"{name} on {'the host' if stream is None else 'a stream'} races with an earlier access")
        if stream is not None:
            for tensor in reads:
                self._read[self._key(tensor)][stream] = clock[stream]
            for tensor in writes:
                self._written[self._key(tensor)] = stream, clock[stream]


def _tensors(values):
    return [leaf for leaf in tree_leaves(values) if isinstance(leaf, torch.Tensor) and leaf.numel()]


class _Operators(TorchDispatchMode):
    def __init__(self, recorder):
        super().__init__()
        self._recorder = recorder

    def __torch_dispatch__(self, operator, types, arguments=(), keywords=None):
        result = operator(*arguments, **(keywords or {}))
        self._recorder.operator(operator, arguments, keywords or {}, result)
        return result
