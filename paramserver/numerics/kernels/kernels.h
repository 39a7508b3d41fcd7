/* Declares the types and helpers that all C files of the extension share.
 *
 * Each file NAME.c exports its functions to Python in the array `PyMethodDef NAME_methods[]`. */
#pragma once

#define Py_LIMITED_API 0x030E0000
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <float.h>
#include <math.h>
#include <stdbool.h>
#include <stdint.h>
#include <string.h>

#if defined(__FAST_MATH__) || (FLT_EVAL_METHOD != 0 && FLT_EVAL_METHOD != 16) || __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "bit-identical results need IEEE 754 arithmetic on a little-endian CPU"
#endif

/* The element types of Python buffers. A received payload can start at any address, so they assume no alignment. */
typedef float f32 __attribute__((aligned(1), may_alias));
typedef double f64 __attribute__((aligned(1), may_alias));
typedef uint16_t u16 __attribute__((aligned(1), may_alias));
typedef uint32_t u32 __attribute__((aligned(1), may_alias));
typedef uint64_t u64 __attribute__((aligned(1), may_alias));
typedef int64_t i64 __attribute__((aligned(1), may_alias));

#define INLINE static inline __attribute__((always_inline))

INLINE uint32_t bits_of(float value) {
    uint32_t bits;
    memcpy(&bits, &value, sizeof bits);
    return bits;
}

INLINE float float_of(uint32_t bits) {
    float value;
    memcpy(&value, &bits, sizeof value);
    return value;
}

/* Replace any NaN with one fixed bit pattern, because the sign and payload of a computed NaN depend on the CPU. */
INLINE float canonical(float value) { return value != value ? float_of(0x7FC00000) : value; }

/* The Python buffers that one call uses. Declare this with BUFFERS(name), which releases them when the function
 * returns. */
typedef struct {
    Py_buffer views[12];
    int count;
    bool failed;
} Buffers;

void release(Buffers *buffers);
#define BUFFERS(name) __attribute__((cleanup(release))) Buffers name = {.count = 0, .failed = false}

enum { READ = PyBUF_SIMPLE, WRITE = PyBUF_WRITABLE };
enum { ANY = -1 };

/* Return the memory of a contiguous Python buffer, which must hold exactly `*items` items of `item_bytes` bytes
 * each. If `*items` is ANY, any count is accepted and stored in `*items`.
 *
 * A failure sets a Python exception and `buffers->failed`. Later calls then do nothing, so the caller needs to check
 * the flag only after its last call. */
void *borrow(Buffers *buffers, PyObject *object, int access, Py_ssize_t item_bytes, Py_ssize_t *items);

/* `VECTORIZED(type, name, (parameters), (arguments)) { body }` defines a function whose body is compiled once per
 * instruction set. A call runs the version for the selected instruction set. Any function that the body calls must
 * be INLINE. In the body, `wary` is true if the processor is slow with subnormal numbers (see subnormal.h). */
enum { BASELINE, AVX2, AVX512 };
extern int instruction_set;
extern bool avoids_subnormals;

#ifdef __x86_64__
#define TARGET_AVX2 __attribute__((target("avx2,fma")))
#define TARGET_AVX512 __attribute__((target("avx512f,avx512bw,avx512dq,avx512vl,fma")))
#define LIST(...) __VA_ARGS__
#define VECTORIZED(type, name, parameters, arguments)                                                                  \
    INLINE type name##_body(bool wary, LIST parameters);                                                               \
    TARGET_AVX2 static type name##_avx2 parameters { return name##_body(avoids_subnormals, LIST arguments); }          \
    TARGET_AVX512 static type name##_avx512 parameters { return name##_body(avoids_subnormals, LIST arguments); }      \
    static type name parameters {                                                                                      \
        if (instruction_set == AVX512) return name##_avx512 arguments;                                                 \
        if (instruction_set == AVX2) return name##_avx2 arguments;                                                     \
        return name##_body(false, LIST arguments);                                                                     \
    }                                                                                                                  \
    INLINE type name##_body(bool wary, LIST parameters)
#else
enum { wary = false };
#define VECTORIZED(type, name, parameters, arguments) static type name parameters
#endif

/* Put this before a loop whose iterations are independent, so that the compiler vectorizes it. An output array may
 * be the same as an input array, but the two must not overlap partially. */
#define INDEPENDENT _Pragma("omp simd")

/* Run a statement that processes `bytes` bytes, and release the GIL if that is at least 256 KiB. For a shorter loop,
 * reacquiring the GIL can cost more than the loop itself. */
#define WITHOUT_GIL(bytes, ...)                                                                                        \
    do {                                                                                                               \
        PyThreadState *thread = (bytes) >= 262144 ? PyEval_SaveThread() : NULL;                                        \
        __VA_ARGS__;                                                                                                   \
        if (thread) PyEval_RestoreThread(thread);                                                                      \
    } while (0)
