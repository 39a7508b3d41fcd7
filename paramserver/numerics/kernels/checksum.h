/* Computes a CRC32C inside another loop, while that loop's data is still in the CPU cache. For a separate pass over
 * the data, Python's crc32c package is equally fast.
 *
 * The state is a 64-byte string that has the same CRC as all bytes processed so far. Carry-less multiplication
 * combines ("folds") the state with the next 64 bytes of input. If the CPU lacks these instructions, the extension
 * returns None as the checksum, and the caller uses the crc32c package. */
#pragma once
#include "kernels.h"

typedef struct {
    uint32_t words[16];
} Crc;

/* The initial state. Processing these 64 bytes changes a CRC register from 0 to its standard initial value,
 * 0xFFFFFFFF. */
#define CRC_START ((Crc){.words[15] = 0x641F6454})

#ifdef __x86_64__
#include <immintrin.h>

INLINE bool has_crc(void) { return instruction_set >= AVX2 && __builtin_cpu_supports("pclmul"); }

/* Fold the next piece of data into the state. The length must be a multiple of 64 bytes, except for the last piece.
 * `crc_result` processes the remaining bytes of that piece. */
__attribute__((target("avx2,pclmul"))) static inline void crc_fold(Crc *crc, const void *piece, Py_ssize_t bytes) {
    const __m128i powers = _mm_set_epi64x(0x9E4ADDF8, 0x740EEF02); /* x^479 and x^543 modulo the polynomial */
    __m128i lanes[4];
    memcpy(lanes, crc->words, sizeof lanes);
    for (const char *next = piece; bytes >= 64; bytes -= 64) {
        __builtin_prefetch((const void *)((uintptr_t)next + 2048)); /* load ahead while multiplying */
        for (int i = 0; i < 4; i++, next += 16) {
            __m128i low = _mm_clmulepi64_si128(lanes[i], powers, 0x00);
            __m128i high = _mm_clmulepi64_si128(lanes[i], powers, 0x11);
            lanes[i] = low ^ high ^ _mm_loadu_si128((const __m128i_u *)next);
        }
    }
    memcpy(crc->words, lanes, sizeof lanes);
}

/* Return the final checksum. `data` and `bytes` must cover all pieces together. Call this only if `has_crc` is true. */
TARGET_AVX2 static inline PyObject *crc_result(const Crc *crc, const void *data, Py_ssize_t bytes) {
    uint32_t value = 0;
    for (int i = 0; i < 16; i++) value = _mm_crc32_u32(value, crc->words[i]);
    for (Py_ssize_t i = bytes - bytes % 64; i < bytes; i++) value = _mm_crc32_u8(value, ((const uint8_t *)data)[i]);
    return PyLong_FromUnsignedLong(~value);
}
#else
INLINE bool has_crc(void) { return false; }
INLINE void crc_fold(Crc *crc, const void *piece, Py_ssize_t bytes) {}
INLINE PyObject *crc_result(const Crc *crc, const void *data, Py_ssize_t bytes) { return Py_NewRef(Py_None); }
#endif
