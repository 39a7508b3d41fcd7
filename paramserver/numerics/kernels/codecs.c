/* Implements the bf16 and fp16 codecs of codecs.py, and the int8 codec of gradient_codecs.py. */
#include "values.h"

VECTORIZED(void, encode_all, (int codec, const f32 *values, u16 *out, Py_ssize_t n), (codec, values, out, n)) {
    if (codec == BF16) {
        EACH(i, n) out[i] = bf16_of(values[i]);
    } else {
        EACH(i, n) out[i] = fp16_of(values[i]);
    }
}

VECTORIZED(void, decode_all, (Values values, f32 *out, Py_ssize_t n), (values, out, n)) { tile_of(values, 0, n, out); }

/* An int8 payload has one fp32 scale per group of 1,024 elements, followed by one byte per element. */
enum { GROUP = 1024, LARGEST_BYTE = 127 };

INLINE Py_ssize_t scale_bytes(Py_ssize_t elements) { return (elements + GROUP - 1) / GROUP * 4; }

VECTORIZED(void, encode_groups, (const f32 *values, int8_t *payload, Py_ssize_t elements), (values, payload, elements)) {
    const float largest_scale = float_of(bits_of(FLT_MAX / LARGEST_BYTE) - 1);
    const float rounder = 0x1.8p23f; /* adding this constant rounds to an integer, with ties to even */
    for (Py_ssize_t at = 0; at < elements; at += GROUP) {
        Py_ssize_t n = Py_MIN(GROUP, elements - at);
        int8_t *bytes = payload + scale_bytes(elements) + at;
        uint32_t peak = peak_of(values + at, n, 0);
        float scale = peak < INFINITE ? Py_MIN(float_of(peak) / LARGEST_BYTE, largest_scale) : canonical(NAN);
        ((f32 *)payload)[at / GROUP] = scale;
        if (!(scale > 0)) {
            memset(bytes, 0, n);
            continue;
        }
        EACH(i, n) {
            int32_t rounded = (int32_t)(values[at + i] / scale + rounder - rounder);
            bytes[i] = Py_MAX(-LARGEST_BYTE, Py_MIN(rounded, LARGEST_BYTE));
        }
    }
}

VECTORIZED(void, decode_groups, (const int8_t *payload, f32 *out, Py_ssize_t elements), (payload, out, elements)) {
    for (Py_ssize_t at = 0; at < elements; at += GROUP) {
        Py_ssize_t n = Py_MIN(GROUP, elements - at);
        const int8_t *bytes = payload + scale_bytes(elements) + at;
        float scale = ((const f32 *)payload)[at / GROUP];
        EACH(i, n) out[at + i] = bytes[i] * scale;
    }
}

/* Convert between fp32 and a 16-bit codec. The Python arguments are (codec, source, target). */
static PyObject *convert(PyObject *args, bool encoding) {
    int codec;
    PyObject *source, *target;
    if (!PyArg_ParseTuple(args, "iOO", &codec, &source, &target)) return NULL;
    if (codec != BF16 && codec != FP16) return PyErr_Format(PyExc_ValueError, "codec %d is not bf16 or fp16", codec);
    BUFFERS(held);
    Py_ssize_t n = ANY;
    const void *in = borrow(&held, source, READ, encoding ? 4 : 2, &n);
    void *out = borrow(&held, target, WRITE, encoding ? 2 : 4, &n);
    if (held.failed) return NULL;
    WITHOUT_GIL(4 * n, encoding ? encode_all(codec, in, out, n) : decode_all((Values){codec, in}, out, n));
    return Py_NewRef(Py_None);
}

/* Convert between fp32 and int8. The Python arguments are (floats, payload). The number of floats determines the
 * required size of the payload. */
static PyObject *convert_int8(PyObject *args, bool encoding) {
    PyObject *floats, *encoded;
    if (!PyArg_ParseTuple(args, "OO", &floats, &encoded)) return NULL;
    BUFFERS(held);
    Py_ssize_t n = ANY;
    f32 *values = borrow(&held, floats, encoding ? READ : WRITE, 4, &n);
    Py_ssize_t bytes = scale_bytes(n) + n;
    int8_t *payload = borrow(&held, encoded, encoding ? WRITE : READ, 1, &bytes);
    if (held.failed) return NULL;
    WITHOUT_GIL(4 * n, encoding ? encode_groups(values, payload, n) : decode_groups(payload, values, n));
    return Py_NewRef(Py_None);
}

static PyObject *encode(PyObject *module, PyObject *args) { return convert(args, true); }
static PyObject *decode(PyObject *module, PyObject *args) { return convert(args, false); }
static PyObject *encode_int8(PyObject *module, PyObject *args) { return convert_int8(args, true); }
static PyObject *decode_int8(PyObject *module, PyObject *args) { return convert_int8(args, false); }

PyMethodDef codecs_methods[] = {
    {"encode", encode, METH_VARARGS, "encode(codec, floats, out)"},
    {"decode", decode, METH_VARARGS, "decode(codec, payload, out)"},
    {"encode_int8", encode_int8, METH_VARARGS, "encode_int8(floats, payload): writes the payload"},
    {"decode_int8", decode_int8, METH_VARARGS, "decode_int8(floats, payload): writes the floats"},
    {NULL},
};
