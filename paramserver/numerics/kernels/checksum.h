/* CRC32C computed alongside another loop, while its tile is in cache. Elsewhere the crc32c package is as fast.
 *
 * The state is 64 bytes with the same CRC as all bytes so far. Carry-less multiplication folds it onto the next 64.
 * Where the CPU lacks the instructions, the result is None and the caller uses the package. */
#pragma once
#include "kernels.h"

typedef struct {
    uint32_t words[16];
} Crc;

/* These bytes take a CRC register from 0 to its initial value, 0xFFFFFFFF. */
#define CRC_START ((Crc){.words[15] = 0x641F6454})

#ifdef __x86_64__
#include <immintrin.h>

INLINE bool has_crc(void) { return instruction_set >= AVX2 && __builtin_cpu_supports("pclmul"); }

/* Only the last piece may have a length that is not a multiple of 64. Its remainder is left to `crc_result`. */
__attribute__((target("avx2,pclmul"))) static inline void crc_fold(Crc *crc, const void *piece, Py_ssize_t bytes) {
    const __m128i powers = _mm_set_epi64x(0x9E4ADDF8, 0x740EEF02); /* x^479 and x^543 modulo the polynomial */
    __m128i lanes[4];
    memcpy(lanes, crc->words, sizeof lanes);
    for (const char *next = piece; bytes >= 64; bytes -= 64) {
        __builtin_prefetch((const void *)((uintptr_t)next + 2048)); /* keeps memory busy during the multiplications */
        for (int i = 0; i < 4; i++, next += 16) {
            __m128i low = _mm_clmulepi64_si128(lanes[i], powers, 0x00);
            __m128i high = _mm_clmulepi64_si128(lanes[i], powers, 0x11);
            lanes[i] = low ^ high ^ _mm_loadu_si128((const __m128i_u *)next);
        }
    }
    memcpy(crc->words, lanes, sizeof lanes);
}

/* `data` and `bytes` describe all pieces together. Call it only if `has_crc`. */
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
