"""Compiles the CUDA kernel source for the CPU, using a C compiler and a header that defines CUDA's built-ins.

Threads run sequentially and blocks run in descending order, so a kernel that relies on their order or concurrency gives
different results. As with CuPy's -ftz=true, arithmetic flushes denormals to zero, except in the functions that the
source writes as PTX. A computed NaN has CUDA's canonical bit pattern.
"""

from __future__ import annotations

import ctypes
import functools
import subprocess
import tempfile
from pathlib import Path

from paramserver.worker.device.kernels import SOURCE

SIGNATURES = {
    "gather": "PPPPPPPfuP",
    "scatter": "PPPPPPP",
    "encode_bf16": "PPUU",
    "encode_fp16": "PPUU",
    "decode_bf16": "PPUU",
    "decode_fp16": "PPUU",
}
"""Argument types: P is a pointer, U is uint64, u is uint32 and f is a float."""
C_TYPES = {"P": ctypes.c_void_p, "U": ctypes.c_uint64, "u": ctypes.c_uint32, "f": ctypes.c_float}
_WORDS = {"P": "void *", "U": "unsigned long long ", "u": "unsigned int ", "f": "float "}
HEADER = r"""
#include <string.h>
#define KERNEL static
#define INLINE static inline
typedef struct { unsigned int x, y, z; } place_t;
static place_t threadIdx, blockIdx, blockDim;
typedef struct { unsigned int x, y, z, w; } uint4;
typedef struct { unsigned short x, y, z, w; } ushort4;
static inline unsigned int __float_as_uint(float value) { unsigned int bits; memcpy(&bits, &value, 4); return bits; }
static inline float __uint_as_float(unsigned int bits) { float value; memcpy(&value, &bits, 4); return value; }
static inline void atomicMin(unsigned long long *least, unsigned long long value) {
    if (value < *least) *least = value;
}

#if defined(__x86_64__)
#include <xmmintrin.h>
#define ZEROS 0x8040u                   /* flush denormal inputs and outputs */
static unsigned long long control(void) { return _mm_getcsr(); }
static void set_control(unsigned long long value) { _mm_setcsr((unsigned int)value); }
#elif defined(__aarch64__)
#define ZEROS (1ull << 24)
static unsigned long long control(void) { unsigned long long v; __asm__ volatile("mrs %0, fpcr" : "=r"(v)); return v; }
static void set_control(unsigned long long value) { __asm__ volatile("msr fpcr, %0" : : "r"(value)); }
#else
#error "which bits of this processor make zeros of denormals?"
#endif

/* Volatile, and never inlined: a compiler moves arithmetic across a change of the control word. */
#define EXACT(NAME, TO, NAN_BITS, PARAMETERS, FORMULA)                        \
    static __attribute__((noinline)) TO NAME PARAMETERS {                     \
        unsigned long long before = control();                                \
        set_control(before & ~(unsigned long long)ZEROS);                     \
        volatile TO made = FORMULA;                                           \
        set_control(before);                                                  \
        if (made != made) { union { unsigned long long bits; TO value; } one = {NAN_BITS}; made = one.value; } \
        return made;                                                          \
    }
EXACT(product, float, 0x7FFFFFFFull, (volatile float left, volatile float right), left * right)
EXACT(float_of_double, float, 0x7FFFFFFFull, (volatile double value), (float)value)
EXACT(double_of_float, double, 0x7FFFFFFFFFFFFFFFull, (volatile float value), (double)value)
"""
OPTIONS = ("-x", "c", "-std=gnu11", "-O1", "-fPIC", "-shared", "-fno-strict-aliasing", "-ffp-contract=off", "-Wall",
           "-Werror", "-Wno-int-to-pointer-cast")  # fmt: skip


def _runner(name: str, letters: str) -> str:
    parameters = ", ".join(f"{_WORDS[letter]}a{at}" for at, letter in enumerate(letters))
    arguments = ", ".join(f"a{at}" for at in range(len(letters)))
    return f"""
void run_{name}(unsigned int blocks, unsigned int threads, {parameters}) {{
    unsigned long long before = control();
    set_control(before | ZEROS);
    blockDim.x = threads;
    for (unsigned int block = blocks; block-- > 0;)
        for (unsigned int thread = 0; thread < threads; thread++) {{
            blockIdx.x = block, threadIdx.x = thread;
            {name}({arguments});
        }}
    set_control(before);
}}
"""


@functools.cache
def library() -> ctypes.CDLL:
    text = HEADER + SOURCE + "".join(_runner(*signature) for signature in SIGNATURES.items())
    with tempfile.TemporaryDirectory() as directory:
        source, library_path = Path(directory, "kernels.c"), Path(directory, "kernels.so")
        source.write_text(text)
        result = subprocess.run(["cc", *OPTIONS, "-o", library_path, source], capture_output=True, text=True)
        assert result.returncode == 0, result.stderr
        return ctypes.CDLL(str(library_path))


def run(name: str, blocks: int, threads: int, values: list[int | float]) -> None:
    """Run a kernel. `values` holds its addresses and numbers in the order of SIGNATURES."""
    kinds = [C_TYPES[letter] for letter in SIGNATURES[name]]
    arguments = [kind(value) for kind, value in zip(kinds, values, strict=True)]
    getattr(library(), f"run_{name}")(ctypes.c_uint32(blocks), ctypes.c_uint32(threads), *arguments)
