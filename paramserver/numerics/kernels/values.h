/* Reads arrays of fp32, bf16 or fp16 values in small pieces, called tiles. The codecs are defined in codecs.py. */
#pragma once
#include "kernels.h"

/* These values must match `Codec` in numerics/types.py. */
enum { FP32 = 1, BF16 = 2, FP16 = 3 };

/* The number of elements per tile. A tile stays in the L1 cache, so several loops over it read main memory only
 * once. */
enum { TILE = 256 };
#define TILES(start, count, elements)                                                                                  \
    for (Py_ssize_t start = 0, count; (count = Py_MIN(TILE, (elements) - start)) > 0; start += TILE)
#define EACH(i, count) INDEPENDENT for (Py_ssize_t i = 0; i < (count); i++)

typedef struct {
    int codec;
    const char *data;
} Values;

INLINE Py_ssize_t item_bytes(int codec) { return codec == FP32 ? 4 : 2; }

/* Call `borrow` for an array in the given codec. An unknown codec passes an item size of 0, which `borrow` rejects. */
static inline Values borrow_values(Buffers *buffers, int codec, PyObject *object, Py_ssize_t *elements) {
    bool known = codec == FP32 || codec == BF16 || codec == FP16;
    return (Values){codec, borrow(buffers, object, READ, known ? item_bytes(codec) : 0, elements)};
}

INLINE uint32_t magnitude(float value) { return bits_of(value) & 0x7FFFFFFF; }
enum { INFINITE = 0x7F800000 };

/* Return the maximum of `peak` and the tile's magnitudes, as a bit pattern. Comparing bit patterns as integers ranks
 * infinity above all numbers, and NaN above infinity. */
INLINE uint32_t peak_of(const f32 *tile, Py_ssize_t n, uint32_t peak) {
    for (Py_ssize_t i = 0; i < n; i++) peak = Py_MAX(peak, magnitude(tile[i]));
    return peak;
}

INLINE uint16_t bf16_of(float value) {
    uint32_t bits = bits_of(value), rounded = (bits + 0x7FFF + (bits >> 16 & 1)) >> 16;
    return value != value ? 0x7FC0 : rounded;
}

INLINE float from_bf16(uint16_t bits) { return float_of((uint32_t)bits << 16); }

/* The next two functions are explained at `_encode_fp16` and `_decode_fp16` in codecs.py. They avoid the CPU's
 * conversion instructions, which would change the payload bits of a NaN. */
INLINE uint16_t fp16_of(float value) {
    uint32_t size = Py_MIN(magnitude(value), bits_of(65536.0f));
    uint32_t lift = Py_MAX(size & INFINITE, 113u << 23) + (13u << 23);
    uint32_t half = bits_of(float_of(size) + float_of(lift)) - lift + (lift >> 13) - (126u << 10);
    return value != value ? 0x7E00 : half + (bits_of(value) >> 16 & 0x8000);
}

INLINE float from_fp16(uint16_t half) {
    uint32_t sign = (uint32_t)(half & 0x8000) << 16, rest = (uint32_t)(half & 0x7FFF) << 13;
    /* Subnormal fp16 values are converted through an integer, because multiplying a subnormal float is slow. */
    uint32_t small = bits_of((float)(half & 0x3FF) * 0x1p-24f), exponent = half & 0x7C00;
    return float_of(sign | (exponent == 0x7C00 ? rest | INFINITE : exponent ? rest + (112u << 23) : small));
}

/* Return `count` elements, beginning at `start`, as fp32. Values in a 16-bit codec are decoded into `scratch`, and
 * fp32 values are not copied. */
INLINE const f32 *tile_of(Values values, Py_ssize_t start, Py_ssize_t count, f32 *scratch) {
    if (values.codec == FP32) return (const f32 *)values.data + start;
    const u16 *shorts = (const u16 *)values.data + start;
    if (values.codec == BF16) {
        EACH(i, count) scratch[i] = from_bf16(shorts[i]);
    } else {
        EACH(i, count) scratch[i] = from_fp16(shorts[i]);
    }
    return scratch;
}
