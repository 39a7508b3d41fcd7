/* Multiplies, divides and takes square roots without passing subnormal numbers to those instructions.
 *
 * On Intel processors, each such instruction with a subnormal operand or result needs a microcode assist of over 100
 * cycles. Additions and comparisons handle subnormal operands at full speed. If `careful` is true, the functions here
 * express a tiny first operand in units of 2^-149, the smallest subnormal. A subnormal result is then an integer, whose
 * bits are those of the result. All results are bit-identical to IEEE 754 arithmetic, except for NaN's bits. */
#pragma once
#include "values.h"

enum { NORMAL = 1 << 23, TO_UNITS = 149 << 23 };
#define WHOLE 0x1p23f /* Adding this number rounds a smaller one to an integer, with ties to even. */
/* Below these magnitudes, a gradient's square or a product with optimizer state can be subnormal. */
#define TINY_GRADIENT 0x1p-44f
#define TINY_STATE 0x1p-90f

/* Return whether a value is below `limit` but not zero. */
INLINE bool has_tiny(const f32 *values, Py_ssize_t n, float limit) {
    uint32_t least = UINT32_MAX;
    for (Py_ssize_t i = 0; i < n; i++) least = Py_MIN(least, magnitude(values[i]) - 1);
    return least < bits_of(limit) - 1;
}

/* Return whether an instruction has met a subnormal number since the last call. Bits 1 and 4 of MXCSR record that. */
INLINE bool met_subnormal(void) {
#ifdef __x86_64__
    unsigned status = __builtin_ia32_stmxcsr();
    if (status & 0x12) return __builtin_ia32_ldmxcsr(status & ~0x12), true;
#endif
    return false;
}

/* These masks replace `?:`, which would allow the compiler to compute both alternatives. */
INLINE int32_t below(float value, float limit) { return -((int32_t)magnitude(value) < (int32_t)bits_of(limit)); }
INLINE uint32_t pick(int32_t mask, uint32_t one, uint32_t other) { return (one & mask) | (other & ~mask); }

/* Return the magnitude of `value`, multiplied by 2^149 if the mask `scaled` is set. */
INLINE float to_units(float value, int32_t scaled) {
    int32_t size = magnitude(value);
    return float_of(pick(below(value, FLT_MIN) & scaled, bits_of((float)size), size + (TO_UNITS & scaled)));
}

/* Undo `to_units`, and attach the sign of a * b. `rounded` has the bits of `size` + WHOLE, rounded only once. */
INLINE float from_units(float size, uint32_t rounded, int32_t scaled, float a, float b) {
    uint32_t bits = pick(below(size, WHOLE) & scaled, rounded - bits_of(WHOLE), bits_of(size) - (TO_UNITS & scaled));
    return float_of(bits | ((bits_of(a) ^ bits_of(b)) & 0x80000000));
}

INLINE float times(bool careful, float a, float b) {
    if (!careful) return a * b;
    int32_t scaled = below(a, 0x1p-56f) & below(b, 0x1p32f);
    float x = to_units(a, scaled), y = fabsf(b);
    return from_units(x * y, bits_of(fmaf(x, y, WHOLE)), scaled, a, b);
}

/* A cheaper `times` for a factor that does not change in a loop, and is usually at most 1. For a subnormal `a` of k
 * units, `x` is 2^22 + k / 2, and otherwise it is k. */
INLINE float scaled_by(bool careful, float a, float b) {
    if (!careful) return a * b;
    float y = float_of(Py_MIN(magnitude(b), INFINITE - 1));
    uint32_t size = magnitude(a) & below(a, FLT_MIN / (y + 0x1p-100f)); /* 0 unless the product is subnormal */
    float x = float_of(size + TO_UNITS), units = float_of(Py_MIN(bits_of(x), bits_of(fmaf(x, 2, -WHOLE))));
    return float_of(bits_of(float_of(bits_of(a) ^ size) * b) | (bits_of(fmaf(units, y, WHOLE)) - bits_of(WHOLE)));
}

INLINE float square(bool careful, float a) {
    if (careful) a = float_of(bits_of(a) & ~below(a, 0x1p-76f)); /* The square of such a number rounds to zero. */
    return times(careful, a, a);
}

INLINE float over(bool careful, float a, float b) {
    if (!careful) return a / b;
    int32_t scaled = below(a, 0x1p-76f) & below(b, 0x1p64f) & ~below(b, 0x1p-53f);
    float x = to_units(a, scaled), y = fabsf(b), quotient = x / y, rounded = quotient + WHOLE;
    /* The quotient was rounded twice. The remainder shows whether the exact one is nearer to another integer. */
    float rest = fmaf(WHOLE - rounded, y, x);
    return from_units(quotient, bits_of(rounded) + (rest + rest > y) - (rest + rest < -y), scaled, a, b);
}

INLINE float root(bool careful, float a) {
    if (!careful) return sqrtf(a);
    int32_t scaled = -(bits_of(a) < NORMAL);
    float x = float_of(pick(scaled, bits_of((float)(int32_t)(2 * bits_of(a))), bits_of(a)));
    return sqrtf(x) * float_of(bits_of(1.0f) - (75 << 23 & scaled));
}
