/* Adds and scans arrays of floats. A single pass computes the values, their largest magnitude and their checksum. */
#include "checksum.h"
#include "subnormal.h"

VECTORIZED(uint32_t, scan_all, (Values values, Py_ssize_t elements, Crc *crc), (values, elements, crc)) {
    float scratch[TILE];
    uint32_t peak = 0;
    TILES(at, n, elements) {
        peak = peak_of(tile_of(values, at, n, scratch), n, peak);
        if (crc) crc_fold(crc, values.data + at * item_bytes(values.codec), n * item_bytes(values.codec));
    }
    return peak;
}

VECTORIZED(uint32_t, add_all, (Values left, Values right, f32 *out, Py_ssize_t elements, Crc *crc),
           (left, right, out, elements, crc)) {
    float scratch[2][TILE];
    uint32_t peak = 0;
    TILES(at, n, elements) {
        const f32 *one = tile_of(left, at, n, scratch[0]), *other = tile_of(right, at, n, scratch[1]);
        EACH(i, n) out[at + i] = canonical(one[i] + other[i]);
        peak = peak_of(out + at, n, peak);
        if (crc) crc_fold(crc, out + at, 4 * n);
    }
    return peak;
}

enum { LANES = 1024, ROWS = 64, COLUMNS = 64 };

/* Add the squares of the values to the 1,024 sums in `lanes`, in the same order as `_squares` in norms.py. The loop
 * handles 64 columns at a time, so that its scratch array stays in the CPU cache. */
VECTORIZED(int, add_squares, (const f32 *values, Py_ssize_t elements, f64 *lanes), (values, elements, lanes)) {
    float scratch[ROWS][COLUMNS];
    for (; elements > 0; elements -= ROWS * LANES, values += ROWS * LANES) {
        bool careful = wary && has_tiny(values, Py_MIN(elements, ROWS * LANES), TINY_GRADIENT);
        int rows = 1;
        while (rows < ROWS && rows * LANES < elements) rows *= 2;
        for (int column = 0; column < LANES; column += COLUMNS) {
            for (int row = 0; row < rows; row++) {
                Py_ssize_t at = row * LANES + column;
                if (at + COLUMNS > elements)
                    for (int i = 0; i < COLUMNS; i++) scratch[row][i] = at + i < elements ? values[at + i] : 0;
                const f32 *x = at + COLUMNS > elements ? scratch[row] : values + at;
                if (careful) EACH(i, COLUMNS) scratch[row][i] = square(true, x[i]);
                else EACH(i, COLUMNS) scratch[row][i] = x[i] * x[i];
            }
            for (int half = rows / 2; half; half /= 2)
                for (int row = 0; row < half; row++) EACH(i, COLUMNS) scratch[row][i] += scratch[half + row][i];
            EACH(i, COLUMNS) {
                int32_t scaled = below(scratch[0][i], FLT_MIN); /* A conversion may need an assist too. */
                lanes[column + i] += (double)to_units(scratch[0][i], scaled) * (scaled ? 0x1p-149 : 1.0);
            }
        }
    }
    return 0;
}

static PyObject *result(uint32_t peak, const Crc *crc, const void *data, Py_ssize_t bytes) {
    return Py_BuildValue("dN", (double)float_of(peak), crc ? crc_result(crc, data, bytes) : Py_NewRef(Py_None));
}

static PyObject *scan(PyObject *module, PyObject *args) {
    int codec, checksum;
    PyObject *payload;
    if (!PyArg_ParseTuple(args, "iOp", &codec, &payload, &checksum)) return NULL;
    BUFFERS(held);
    Py_ssize_t elements = ANY;
    Values values = borrow_values(&held, codec, payload, &elements);
    if (held.failed) return NULL;
    Crc state = CRC_START, *crc = checksum && has_crc() ? &state : NULL;
    Py_ssize_t bytes = elements * item_bytes(codec);
    uint32_t peak;
    WITHOUT_GIL(bytes, peak = scan_all(values, elements, crc));
    return result(peak, crc, values.data, bytes);
}

static PyObject *add(PyObject *module, PyObject *args) {
    int left_codec, right_codec, checksum;
    PyObject *one, *other, *target;
    if (!PyArg_ParseTuple(args, "iOiOOp", &left_codec, &one, &right_codec, &other, &target, &checksum)) return NULL;
    BUFFERS(held);
    Py_ssize_t elements = ANY;
    f32 *out = borrow(&held, target, WRITE, 4, &elements);
    Values left = borrow_values(&held, left_codec, one, &elements);
    Values right = borrow_values(&held, right_codec, other, &elements);
    if (held.failed) return NULL;
    Crc state = CRC_START, *crc = checksum && has_crc() ? &state : NULL;
    uint32_t peak;
    WITHOUT_GIL(4 * elements, peak = add_all(left, right, out, elements, crc));
    return result(peak, crc, out, 4 * elements);
}

static PyObject *squares(PyObject *module, PyObject *args) {
    PyObject *source, *target;
    if (!PyArg_ParseTuple(args, "OO", &source, &target)) return NULL;
    BUFFERS(held);
    Py_ssize_t elements = ANY, count = LANES;
    const f32 *values = borrow(&held, source, READ, 4, &elements);
    f64 *lanes = borrow(&held, target, WRITE, 8, &count);
    if (held.failed) return NULL;
    WITHOUT_GIL(4 * elements, add_squares(values, elements, lanes));
    return Py_NewRef(Py_None);
}

PyMethodDef sums_methods[] = {
    {"squares", squares, METH_VARARGS, "squares(values, lanes): add the squares of the values to 1,024 float64 sums"},
    {"scan", scan, METH_VARARGS, "scan(codec, payload, checksum) -> (largest magnitude, CRC32C or None)"},
    {"add", add, METH_VARARGS, "add(codec, left, codec, right, out, checksum) -> what `scan` returns for `out`"},
    {NULL},
};
