"""The C functions check every argument themselves. `make test-sanitizers` runs this with many more cases."""

from __future__ import annotations

import sys
import threading
from typing import Any

import numpy as np
import pytest

from paramserver.numerics.codecs import Codec
from tests.unit.numerics.kernels.inputs import cases, placed

LOOPS = {"sgd": (3, 0), "momentum": (5, 1), "adam": (9, 2), "adagrad": (5, 1), "rmsprop": (7, 2)}
"""The count of numbers and of slots that each loop takes."""


def valid_calls(draw: np.random.Generator, size: int) -> list[tuple[str, list[Any]]]:
    def memory(length: int) -> Any:
        return placed(draw, draw.integers(0, 256, length, np.uint8))

    def block() -> list[Any]:
        codec = Codec(int(draw.integers(1, 4)))
        return [codec, memory(size * (4 if codec is Codec.FP32 else 2))]

    short, int8 = Codec(int(draw.integers(2, 4))), size + -(-size // 1024) * 4
    calls = [
        ("scan", [*block(), True]),
        ("add", [*block(), *block(), memory(4 * size), True]),
        ("squares", [memory(4 * size), memory(8 * 1024)]),
        ("encode", [short, memory(4 * size), memory(2 * size)]),
        ("decode", [short, memory(2 * size), memory(4 * size)]),
        ("encode_int8", [memory(4 * size), memory(int8)]),
        ("decode_int8", [memory(4 * size), memory(int8)]),
    ]
    for loop, (numbers, slots) in LOOPS.items():
        states = [(memory(4 * size), tuple(memory(4 * size) for _ in range(slots))) for _ in range(2)]
        calls.append(("update", [loop, tuple(draw.standard_normal(numbers)), *block(), *states[0], *states[1], True]))
    return calls


def invalid_argument(draw: np.random.Generator, argument: Any, function: str) -> Any:
    """A replacement that makes the call invalid."""
    if isinstance(argument, Codec):
        return [0, -1, 4, 1 << 40, None][draw.integers(5)]
    if isinstance(argument, tuple) and argument and draw.integers(2):
        return argument[1:]
    if isinstance(argument, tuple) and argument:
        return (*argument[:-1], invalid_argument(draw, argument[-1], function))
    if isinstance(argument, np.ndarray) and draw.integers(4):
        change = int(draw.choice([-1, 1] if function in ("scan", "squares") else [-64, -4, -2, -1, 1, 2, 4, 4096]))
        return np.zeros(argument.size + (change if argument.size + change >= 0 else -change), np.uint8)
    return ["text", None, np.zeros(64, np.uint8)[::2]][draw.integers(3)]


def test_every_invalid_argument_is_rejected_before_anything_is_written(native: Any) -> None:
    """Each argument of each function is made invalid in turn. The call raises and changes no array or reference
    count.
    """
    for draw, size in cases():
        for function, arguments in valid_calls(draw, size):
            arrays = [argument for argument in arguments if isinstance(argument, np.ndarray)]
            before = [(array.tobytes(), sys.getrefcount(array)) for array in arrays]
            for at in range(len(arguments) - (arguments[-1] is True)):
                with pytest.raises((ValueError, TypeError, OverflowError)):
                    getattr(native, function)(
                        *arguments[:at], invalid_argument(draw, arguments[at], function), *arguments[at + 1 :]
                    )
            assert [(array.tobytes(), sys.getrefcount(array)) for array in arrays] == before
            getattr(native, function)(*arguments)


def test_read_only_memory_is_not_written(native: Any) -> None:
    with pytest.raises(BufferError):
        native.decode(Codec.BF16, bytes(2), bytes(4))


def test_large_calls_release_the_gil(native: Any) -> None:
    """With a switch interval this long, a second thread runs only when the first releases the GIL."""
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1000)
    try:
        # Even with 16-bit values, each call reaches the 256 KiB from which the GIL is released.
        for function, arguments in valid_calls(np.random.default_rng(0), 1 << 17):
            gate, ran = threading.Lock(), []
            gate.acquire()
            other = threading.Thread(target=lambda gate=gate, ran=ran: ran.append(gate.acquire()))
            other.start()
            gate.release()
            for _ in range(200_000):
                getattr(native, function)(*arguments)
                if ran:
                    break
            assert ran, function
            other.join()
    finally:
        sys.setswitchinterval(interval)
