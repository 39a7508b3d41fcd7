"""Contains the CUDA C source of the GPU kernels, and the constants that their callers need.

The kernels produce the same bits as `paramserver.numerics.codecs` and `Layout.flatten`, except for NaN payloads, which
CUDA does not preserve. CuPy compiles with -ftz=true, which flushes denormals to zero. To avoid that, the codecs use
integer arithmetic on the float bits, and the other kernels use inline PTX to convert, multiply and add.

The kernels use no shared memory and no synchronization, so their threads can run in any order.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from paramserver.numerics.codecs import Codec

THREADS = 256
"""The number of threads per thread block."""
LANES = 4
"""The number of elements per thread in a codec kernel. Four floats allow one 16-byte load or store."""
PIECE = 4096
"""The number of elements of one tensor that each thread block of `gather`, `scatter` and `convert` processes."""
KINDS = {np.dtype(np.float32): 0, np.dtype(np.float16): 1, np.dtype(np.float64): 2, np.dtype(np.uint16): 3}
"""The kernels' code for each supported dtype. uint16 means raw bfloat16 bits, because NumPy has no such type."""
ABSENT = 4
"""The code for a tensor without an array, which `gather` reads as zeros."""
NOTHING = 2**64 - 1
"""The value of `gather`'s output `first` if no element reached the limit."""
LIMITS = {Codec.FP32: 0x7F800000, Codec.BF16: 0x7F7F8000, Codec.FP16: 0x477FF000}
"""For each codec, the float32 bit pattern of the smallest magnitude that encodes to a non-finite value."""
NAMES = ("gather", "scatter", "convert", "encode_bf16", "encode_fp16", "decode_bf16", "decode_fp16")

SOURCE = r"""
#define KERNEL extern "C" __global__
#define INLINE __device__ __forceinline__
/* Inline PTX without .ftz keeps denormals, regardless of compiler options. */
INLINE float product(float left, float right) {
    float made;
    asm("mul.rn.f32 %0, %1, %2;" : "=f"(made) : "f"(left), "f"(right));
    return made;
}
INLINE float sum(float left, float right) {
    float made;
    asm("add.rn.f32 %0, %1, %2;" : "=f"(made) : "f"(left), "f"(right));
    return made;
}
INLINE float float_of_double(double value) {
    float made;
    asm("cvt.rn.f32.f64 %0, %1;" : "=f"(made) : "d"(value));
    return made;
}
INLINE double double_of_float(float value) {
    double made;
    asm("cvt.f64.f32 %0, %1;" : "=d"(made) : "f"(value));
    return made;
}

typedef unsigned long long u64;
typedef unsigned int u32;
typedef unsigned short u16;

#define PIECE 4096ull
#define TWO_TO_MINUS_24 5.9604644775390625e-8f

/* Both encoders round to nearest even, and map every NaN to one bit pattern. */
INLINE u16 bf16_of(u32 bits) {
    if ((bits & 0x7FFFFFFFu) > 0x7F800000u) return 0x7FC0;
    return (u16)((bits + 0x7FFFu + ((bits >> 16) & 1u)) >> 16);
}

INLINE u16 fp16_of(u32 bits) {
    u32 magnitude = bits & 0x7FFFFFFFu;
    u32 sign = (bits >> 16) & 0x8000u;
    if (magnitude > 0x7F800000u) return 0x7E00;
    if (magnitude >= 0x477FF000u) return (u16)(sign | 0x7C00u);     /* 65520 or more overflows */
    if (magnitude >= 0x38800000u)                                   /* 2^-14 or more is a normal float16 */
        return (u16)(sign | ((magnitude + 0xFFFu + ((magnitude >> 13) & 1u) - (112u << 23)) >> 13));
    if (magnitude < 0x33000000u) return (u16)sign;                  /* below 2^-25 rounds to zero */
    u32 shift = 126u - (magnitude >> 23);                           /* 14 to 24 */
    u32 significand = (magnitude & 0x7FFFFFu) | 0x800000u;
    u32 kept = significand >> shift;
    u32 lost = significand & ((1u << shift) - 1u), half = 1u << (shift - 1u);
    if (lost > half || (lost == half && (kept & 1u))) kept++;
    return (u16)(sign | kept);
}

INLINE u32 float_of_bf16(u16 bits) { return (u32)bits << 16; }

INLINE u32 float_of_fp16(u16 bits) {
    u32 sign = (u32)(bits & 0x8000u) << 16, exponent = (bits >> 10) & 31u, significand = bits & 0x3FFu;
    if (exponent == 31u) return sign | 0x7F800000u | (significand << 13);
    if (exponent) return sign | ((exponent + 112u) << 23) | (significand << 13);
    return sign | __float_as_uint((float)significand * TWO_TO_MINUS_24);     /* exact */
}

/* Return element i of a tensor as the bits of a float32. */
INLINE u32 element(u64 address, int kind, u64 i) {
    if (kind == 0) return ((const u32 *)address)[i];
    if (kind == 1) return float_of_fp16(((const u16 *)address)[i]);
    if (kind == 2) return __float_as_uint(float_of_double(((const double *)address)[i]));
    if (kind == 3) return float_of_bf16(((const u16 *)address)[i]);
    return 0;
}

/* Thread block p copies up to PIECE elements of tensor piece_tensor[p] into `flat`, starting at element
   piece_start[p], or with `add` adds them to it. `first` receives the lowest index in `flat` whose magnitude bits
   are then `limit` or more. */
KERNEL void gather(const u64 *addresses, const int *kinds, const u64 *offsets, const u64 *sizes,
                   const int *piece_tensor, const u64 *piece_start, u32 *flat, float factor, u32 limit, u64 *first,
                   u32 add) {
    int tensor = piece_tensor[blockIdx.x];
    u64 start = piece_start[blockIdx.x], end = start + PIECE;
    u64 offset = offsets[tensor], address = addresses[tensor];
    int kind = kinds[tensor];
    if (end > sizes[tensor]) end = sizes[tensor];
    for (u64 i = start + threadIdx.x; i < end; i += blockDim.x) {
        u32 bits = element(address, kind, i);
        if (factor != 1.0f) bits = __float_as_uint(product(__uint_as_float(bits), factor));
        if (add) bits = __float_as_uint(sum(__uint_as_float(flat[offset + i]), __uint_as_float(bits)));
        flat[offset + i] = bits;
        if ((bits & 0x7FFFFFFFu) >= limit) atomicMin(first, offset + i);
    }
}

/* Copy one tensor into `flat`. Unlike gather, this needs no table in device memory. */
KERNEL void convert(u64 address, int kind, u64 size, u32 *flat, u64 offset) {
    u64 start = blockIdx.x * PIECE, end = start + PIECE;
    if (end > size) end = size;
    for (u64 i = start + threadIdx.x; i < end; i += blockDim.x) flat[offset + i] = element(address, kind, i);
}

/* The reverse of gather: copy from `flat` into the tensors. */
KERNEL void scatter(const u64 *addresses, const int *kinds, const u64 *offsets, const u64 *sizes,
                    const int *piece_tensor, const u64 *piece_start, const u32 *flat) {
    int tensor = piece_tensor[blockIdx.x];
    u64 start = piece_start[blockIdx.x], end = start + PIECE;
    u64 offset = offsets[tensor], address = addresses[tensor];
    int kind = kinds[tensor];
    if (end > sizes[tensor]) end = sizes[tensor];
    for (u64 i = start + threadIdx.x; i < end; i += blockDim.x) {
        u32 bits = flat[offset + i];
        if (kind == 0) ((u32 *)address)[i] = bits;
        else if (kind == 1) ((u16 *)address)[i] = fp16_of(bits);
        else if (kind == 2) ((double *)address)[i] = double_of_float(__uint_as_float(bits));
        else ((u16 *)address)[i] = bf16_of(bits);
    }
}

/* Convert elements start to stop - 1. Each thread handles four adjacent elements, with one vector load and
   one vector store if all four are in range. */
#define CODEC(NAME, FROM, FROM4, TO, TO4, ONE)                                                     \
    KERNEL void NAME(const FROM *from, TO *to, u64 start, u64 stop) {                              \
        u64 at = (start / 4 + (u64)blockIdx.x * blockDim.x + threadIdx.x) * 4;                     \
        if (at >= start && at + 4 <= stop) {                                                       \
            FROM4 four = *(const FROM4 *)(from + at);                                              \
            TO4 made;                                                                              \
            made.x = ONE(four.x), made.y = ONE(four.y), made.z = ONE(four.z), made.w = ONE(four.w); \
            *(TO4 *)(to + at) = made;                                                              \
        } else {                                                                                   \
            for (u64 i = at; i < at + 4; i++)                                                      \
                if (i >= start && i < stop) to[i] = ONE(from[i]);                                  \
        }                                                                                          \
    }

CODEC(encode_bf16, u32, uint4, u16, ushort4, bf16_of)
CODEC(encode_fp16, u32, uint4, u16, ushort4, fp16_of)
CODEC(decode_bf16, u16, ushort4, u32, uint4, float_of_bf16)
CODEC(decode_fp16, u16, ushort4, u32, uint4, float_of_fp16)
"""


def blocks(start: int, stop: int) -> int:
    """Return the number of thread blocks that a codec kernel needs for elements `start` to `stop` - 1."""
    return -(-(-(-stop // LANES) - start // LANES) // THREADS)


def pieces(sizes: Sequence[int]) -> tuple[npt.NDArray[np.int32], npt.NDArray[np.uint64]]:
    """Split tensors of these sizes into pieces of at most `PIECE` elements. Return the tensor index and the starting
    element of each piece.
    """
    tensors, starts = [], []
    for number, size in enumerate(sizes):
        for start in range(0, size, PIECE):
            tensors.append(number)
            starts.append(start)
    return np.array(tensors, np.int32), np.array(starts, np.uint64)
