"""Warns about the state of a loop that the script has not passed, because a restart would reset it.

A *carried* variable is read before the loop's body assigns it, like a total, a best score or a batch that is fetched
early. The bytecode reveals those. An object that the body modifies, like a home-made loader, a scheduler or a meter, is
found by comparing its attributes between iterations, and so is a module or a tensor that the body updates in place.
"""

from __future__ import annotations

import collections
import contextlib
import dis
import gc
import itertools
import logging
import re
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from types import CodeType, FrameType, FunctionType
from typing import Any

import numpy as np
import torch

from paramserver.common import rehearsal
from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.common.process_group import local_part
from paramserver.worker.adapters.pytorch.resume.frames import Loop, instructions, loop_frame, loops_around, position
from paramserver.worker.adapters.pytorch.resume.loaders import Pass, base_loader
from paramserver.worker.adapters.pytorch.resume.random_state import GENERATORS
from paramserver.worker.adapters.pytorch.resume.samples import is_readable, sample
from paramserver.worker.tracking import ObjectState, has_state_dict, is_home_made

log = logging.getLogger("paramserver")

_ACCESS = re.compile(r"(LOAD|STORE)_(?:FAST(?!_AND_CLEAR)|NAME|GLOBAL|DEREF)")
_SHARED_ACCESS = re.compile(r"(LOAD|STORE)_(?:GLOBAL|DEREF)")
_WRITES = ("append", "extend", "add", "STORE_SUBSCR")
_OVERWRITES = ("copy_", "zero_", "fill_", "normal_", "uniform_", "random_", "bernoulli_")
_RANDOM = (*GENERATORS, torch.utils.data.DataLoader)
_COUNTERS = (int, list, collections.deque)
_VISITS = {1, 2, 3, 4, *(int(1.5**power) for power in range(4, 60))}
"""The iterations of each loop that are examined. A target network may change only once in thousands of them."""
_ITEMS_MAX, _TENSORS = 256, 32

Access = tuple[str, str, str]
"""A variable's name, "LOAD" or "STORE", and the method or instruction that uses the value."""


def contents(objects: Iterable[Any], depth: int = 3) -> list[Any]:
    """Return the objects, and the items and attributes within them."""
    level = list(objects)
    found = {id(one): one for one in level}
    for _ in range(depth):
        inner = (_inner(one) for one in level if not torch.is_tensor(one) and type(one) not in (int, float, str))
        level = [found.setdefault(id(one), one) for one in itertools.chain(*inner) if id(one) not in found]
    return list(found.values())


def _inner(target: Any) -> list[Any]:
    if isinstance(target, torch.nn.Module):
        return [*target.children(), *(one for key, one in vars(target).items() if key[0] != "_")]
    if isinstance(target, dict | list | tuple):
        return list(itertools.islice(target.values() if isinstance(target, dict) else target, _ITEMS_MAX))
    return (
        list(vars(target).values()) if is_home_made(target) or isinstance(target, torch.utils.data.DataLoader) else []
    )


def is_installed(kind: type) -> bool:
    return "-packages" in (getattr(sys.modules.get(kind.__module__), "__file__", None) or "")


class LostVariables:
    def __init__(self, owner: str, *, tensors: bool = False) -> None:
        """`owner` names the call to which the script should pass the variables, and with `tensors` also its modules."""
        self._owner, self._began_s, self._tensors = owner, time.monotonic(), tensors
        self._samples: dict[tuple[CodeType, int], Any] = {}
        self._visits: collections.Counter[tuple[CodeType, int]] = collections.Counter()
        self._marks: dict[tuple[CodeType, int], dict[str, tuple[int, Any]]] = {}
        self._reported: set[str] = set()

    def check(self, passed: Iterable[Any]) -> None:
        """Examine the loop that is beginning an iteration. `passed` has the objects that a restart restores."""
        if (frame := loop_frame()) is None:
            return
        self._visits[key := (frame.f_code, position(frame))] += 1
        try:
            if self._visits[key] in _VISITS and (loops := loops_around(*key)):
                self._examine(frame, loops, contents(passed, depth=4))
        except Exception:  # The script's objects may react in any way to being inspected.
            log.debug("the variables of the loop in line %d could not be examined", frame.f_lineno, exc_info=True)

    def _examine(self, frame: FrameType, loops: list[Loop], passed: list[Any]) -> None:
        key = frame.f_code, position(frame)
        variables, stored = {**frame.f_globals, **frame.f_locals}, set(map(id, passed))
        accesses = _accesses(frame, loops[-1])
        accesses += (within := _in_helpers(frame, variables, accesses))
        read = {
            name for name, access, use in _accesses(frame, loops[0]) + within if access == "LOAD" and use not in _WRITES
        }
        first = {name: access for name, access, _ in reversed(accesses) if name in variables}
        used = {name: variables[name] for name, access in first.items() if access == "LOAD"}
        assigned = {name for name, access, _ in accesses if access == "STORE"}
        lost = {name for name, one in used.items() if name in assigned and self._is_lost(one, stored)}
        lost = lost if self._visits[key] > 1 else set()
        others = ((name, one) for name, one in used.items() if id(one) not in stored and name in read)
        before, self._marks[key] = (
            self._marks.get(key, {}),
            {name: (id(one), _mark(one, stored)) for name, one in others},
        )
        for name, (identity, mark) in self._marks[key].items():
            if name in before and before[name][0] == identity:
                lost |= {name} if before[name][1] != mark or _reads_other_loader(used[name], stored) else set()
        for name in self._marks[key].keys() - self._reported if self._tensors else ():
            samples = self._samples.setdefault(key, torch.utils.weak.WeakIdKeyDictionary())
            if self._is_updated(used[name], samples, passed) and not _is_refilled(name, frame, loops, within):
                lost.add(name)
        if lost := lost - self._reported:
            self._reported |= lost
            rehearsal.append(rehearsal.UNTRACKED_NAMES, sorted(lost))
            message = "a restart would reset %s, which the loop in line %d carries over; pass such objects to %s, and "
            log.warning(message + "keep numbers in a dict", ", ".join(sorted(lost)), frame.f_lineno, self._owner)

    def _is_updated(self, value: Any, samples: Any, passed: list[Any]) -> bool:
        """Return whether a tensor in the value has changed in place, and shares no memory with a passed object."""
        is_tool = is_installed(type(value)) and not (has_state_dict(value) or torch.is_tensor(value))
        if is_tool or isinstance(value, Iterator):
            return False
        tensors, changed = _tensors(contents([value])), set()
        for one in tensors[:: len(tensors) // _TENSORS | 1]:
            before, samples[one] = samples.get(one), attribute_mark(one, set())
            changed |= {_memory(one)} if before not in (None, samples[one]) else set()
        own = _tensors(passed) if changed else []
        return bool(changed.difference(map(_memory, own + [one.grad for one in own if one.is_leaf])))

    def _is_lost(self, value: Any, stored: set[int]) -> bool:
        clocks, age_s = (time.time(), time.monotonic(), time.perf_counter()), time.monotonic() - self._began_s
        if isinstance(value, Pass) or (type(value) is float and any(0 <= now - value <= age_s + 60 for now in clocks)):
            return False
        return type(value) is int or id(value) not in stored


def _tensors(objects: list[Any]) -> list[Any]:
    inner = {id(child) for one in objects if isinstance(one, torch.nn.Module) for child in one.children()}
    modules = (one for one in objects if isinstance(one, torch.nn.Module) and id(one) not in inner)
    return [*filter(torch.is_tensor, objects), *(one for net in modules for one in (*net.parameters(), *net.buffers()))]


def _memory(tensor: Any) -> int:
    return part.untyped_storage().data_ptr() if is_readable(part := local_part(tensor)) else 0


def _is_refilled(name: str, frame: FrameType, loops: list[Loop], in_helpers: list[Access]) -> bool:
    """Return whether an iteration first overwrites a tensor, like a static input, or a rollout in an inner loop."""
    code = [one for one in instructions(frame.f_code) if loops[-1].start <= one.offset < loops[-1].end]
    uses = [at for at, one in enumerate(code) if any(found[0] == name for found in _parsed([one], _ACCESS))]
    if not uses or sum(code[at].positions[0] == code[uses[0]].positions[0] for at in uses) > 1:  # type: ignore[index]
        return False
    if code[uses[0] + 1].argval == "load_state_dict":  # Most iterations skip the update of a target network.
        jumps = (one.argval for one in code[: uses[0]] if "JUMP" in one.opname)
        skipped = any(code[uses[0]].offset < to <= code[uses[-1]].offset for to in jumps)
        return len(uses) > 1 and not skipped and all(one[0] != name for one in in_helpers)
    in_rows = _use(code[uses[0] + 1 : uses[0] + 4]) == "STORE_SUBSCR"
    nested = len(loops_around(frame.f_code, code[uses[0]].offset)) > len(loops)
    return code[uses[0] + 1].argval in _OVERWRITES or (in_rows and nested)


def _accesses(frame: FrameType, loop: Loop) -> list[Access]:
    code = [one for one in instructions(frame.f_code) if loop.start <= one.offset < loop.end]
    code.sort(key=lambda one: one.offset < frame.f_lasti)  # An iteration begins where the script stands now.
    return _parsed(code, _ACCESS)


def _in_helpers(frame: FrameType, variables: Mapping[str, Any], accesses: list[Access]) -> list[Access]:
    """Return how the script's own functions that a loop calls use global and enclosing variables."""
    found: list[Access] = []
    names = [name for name, _, _ in accesses]
    for name in names:
        function = variables.get(name)
        if isinstance(function, FunctionType) and function.__globals__ is frame.f_globals:
            own = _parsed(instructions(function.__code__), _SHARED_ACCESS)
            own = [one for one in own if one[0] not in function.__code__.co_cellvars]
            names += {one[0] for one in own}.difference(names)
            found += own
    return found


def _parsed(code: list[dis.Instruction], pattern: re.Pattern[str]) -> list[Access]:
    found = []
    for at, one in enumerate(code):
        names = one.argval if isinstance(one.argval, tuple) else (one.argval,)
        for access, name in zip(pattern.findall(one.opname), names, strict=False):
            found.append((name, access, _use(code[at + 1 : at + 4])))
    return found


def _use(following: list[dis.Instruction]) -> str:
    if following and following[0].argval in _WRITES:
        return str(following[0].argval)
    return next((one.opname for one in following if one.opname in _WRITES), "")


def _reads_other_loader(value: Any, stored: set[int]) -> bool:
    """Return whether the value is a generator or another iterator over a loader that the script has not passed."""
    level = [value] if isinstance(value, Iterator) and not isinstance(value, Pass) else []
    for _ in range(3):
        level = gc.get_referents(*level)
        for one in (one for one in level if id(one) not in stored and not isinstance(one, Pass)):
            if "DataLoader" in type(one).__name__ or (hasattr(type(one), "__iter__") and is_home_made(one)):
                return True
        level = [one for one in level if isinstance(one, Iterator) and not isinstance(one, Pass)]
    return False


def attribute_mark(value: Any, stored: set[int], depth: int = 3) -> Any:
    """Like `_mark`, but also follow numbers, tensors and the items of containers."""
    if isinstance(value, bool | int | float | str | np.generic):
        return repr(value)
    if not depth or id(value) in stored or (depth < 3 and isinstance(value, torch.nn.Module | torch.nn.Parameter)):
        return None
    if isinstance(value, torch.Tensor | np.ndarray):
        some = sample(value).cpu().numpy() if torch.is_tensor(value) else value.flat[:: value.size // 1024 | 1]
        return some.tobytes()
    if isinstance(value, dict | list | tuple | set | collections.deque):
        items = list(value.values() if isinstance(value, dict) else value)
        first = [attribute_mark(one, stored, depth - 1) for one in items[:_ITEMS_MAX]]
        return first, hash(tuple(map(id, items[_ITEMS_MAX:])))
    with contextlib.suppress(Exception):  # The script's objects may react in any way to being inspected.
        return None if is_installed(type(value)) and not isinstance(value, GENERATORS) else _mark(value, stored)


def _mark(value: Any, stored: set[int]) -> Any:
    """Return a small value that changes with the state of an object, or None if a restart need not restore it."""
    if isinstance(value, list | dict | set | collections.deque):
        return len(value)
    installed = is_installed(type(value))
    has_weights = installed and isinstance(value, torch.nn.Module | torch.Tensor)
    if has_weights or not (isinstance(value, _RANDOM) or is_home_made(value)):
        return None
    if installed and not (isinstance(value, _RANDOM) or has_state_dict(value) or "DataLoader" in type(value).__name__):
        return None  # Progress bars and loggers change too.
    inner = [one for one in contents([value]) if id(one) not in stored]
    generators = (one for one in inner if isinstance(one, GENERATORS))
    # Accelerate's loader counts its passes, which matters only if it passes the count to a sampler or a data set.
    wraps = hasattr(value, "base_dataloader")
    idle = wraps and not any(hasattr(one, "set_epoch") for one in contents([base_loader(value)]))
    owners = (one for one in inner if (one is value and not idle) or isinstance(one, torch.utils.data.Sampler))
    fields = (one for owner in owners for one in getattr(owner, "__dict__", {}).values() if type(one) in _COUNTERS)
    counts = [one if type(one) is int else len(one) for one in fields]
    return counts, [plain_data.dumps(ObjectState("", one).get().values, "", sys.maxsize) for one in generators]
