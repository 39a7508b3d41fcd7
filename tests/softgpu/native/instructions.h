/* The helpers that a translated kernel calls. The definitions follow NVIDIA's "Parallel Thread Execution ISA". */
#include <fenv.h>

#include "machine.h"

typedef _Float16 f16;
typedef float f32;
typedef double f64;

Machine *machine; /* The device sets this when it loads the module. */

#define INLINE static inline __attribute__((always_inline))
#define BITCAST(FROM, TO, x)                                                                                           \
    ((union {                                                                                                          \
         FROM from;                                                                                                    \
         TO to;                                                                                                        \
     }){.from = (x)}                                                                                                   \
         .to)
/* SETUP copies the operands to volatile variables, so that the compiler cannot evaluate `x` in another mode. */
#define ROUNDED(MODE, TYPE, SETUP, x)                                                                                  \
    ({                                                                                                                 \
        fesetround(MODE);                                                                                              \
        SETUP;                                                                                                         \
        volatile TYPE rounded = (x);                                                                                   \
        fesetround(FE_TONEAREST);                                                                                      \
        rounded;                                                                                                       \
    })

/* Flush a denormal to zero. */
INLINE f32 ftz(f32 x) { return __builtin_fabsf(x) < 0x1p-126f ? __builtin_copysignf(0, x) : x; }

INLINE f64 saturated(f64 x) { return x > 1 ? 1 : x > 0 ? x : 0; }

INLINE u64 ones(u32 count) { return count > 63 ? ~0ull : (1ull << count) - 1; }

/* The bits of a result. A GPU has a single NaN for each type below 64 bits. */
INLINE u16 bf16_bits(f32 x) {
    u32 bits = BITCAST(f32, u32, x);
    return x != x ? 0x7FFF : (bits + 0x7FFF + (bits >> 16 & 1)) >> 16;
}

INLINE u16 f16_bits(f16 x) { return x != x ? 0x7FFF : BITCAST(f16, u16, x); }

INLINE u32 f32_bits(f32 x) { return x != x ? 0x7FFFFFFF : BITCAST(f32, u32, x); }

INLINE u64 f64_bits(f64 x) { return BITCAST(f64, u64, x); }

/* brev */
static u64 reversed(u64 x, int bits) {
    u64 result = 0;
    for (; bits; bits--, x >>= 1) result = result << 1 | (x & 1);
    return result;
}

/* prmt: each four bits of `choice` select a byte, or that byte's sign. */
static u32 permuted(u64 bytes, u32 choice) {
    u32 result = 0;
    for (int i = 0; i < 4; i++, choice >>= 4) {
        u8 byte = bytes >> 8 * (choice & 7);
        result |= (u32)(choice & 8 ? (u8)((s8)byte >> 7) : byte) << 8 * i;
    }
    return result;
}

/* vote.ballot */
static u32 ballot(u32 lanes, u32 vote) {
    const u32 *votes = machine->exchange(vote);
    u32 result = 0;
    for (int i = 0; i < 32; i++) result |= (u32)(lanes >> i & 1 && votes[i]) << i;
    return result;
}

/* shfl. `mode` is the first letter of up, down, bfly or idx. */
static u32 shuffled(char mode, u32 value, u32 operand, u32 clamp, u8 *valid) {
    int lane = machine->lane, segment = clamp >> 8 & 31, offset = operand & 31;
    int first = lane & segment, limit = first | (clamp & 31 & ~segment);
    int source;
    switch (mode) {
    case 'u': source = lane - offset; break;
    case 'd': source = lane + offset; break;
    case 'b': source = lane ^ offset; break;
    default: source = first | (offset & ~segment);
    }
    *valid = mode == 'u' ? source >= limit : source <= limit;
    return machine->exchange(value)[*valid ? source : lane];
}
