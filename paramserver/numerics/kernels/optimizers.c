/* Implements the optimizers of numerics/optimizers/, each in a single pass over memory. The operations and their
 * order match the NumPy code, so the results are bit-identical. */
#include "checksum.h"
#include "subnormal.h"

/* Indexes into `Update.numbers`. Every optimizer receives COUNT, DECAY and RATE. Its own numbers start at OWN. */
enum { COUNT, DECAY, RATE, OWN, NUMBERS_MAX = OWN + 6, SLOTS_MAX = 2 };

typedef struct {
    Py_ssize_t elements;
    Values gradient;
    const f32 *weights, *slots[SLOTS_MAX];
    f32 *out, *slots_out[SLOTS_MAX];
    float numbers[NUMBERS_MAX];
    Crc *crc;
} Update;

/* Return g / count + decay * weights for one tile (a cache-sized piece), like `mean` in interface.py. */
INLINE const f32 *mean(const Update *u, const f32 *g, Py_ssize_t at, Py_ssize_t n, f32 *scratch, bool careful) {
    const f32 *weights = u->weights + at;
    float count = u->numbers[COUNT], decay = u->numbers[DECAY];
    if (count > 1 && count < 0x1p24f && bits_of(count) % NORMAL == 0) {
        /* The reciprocal of a power of two is exact, so the product has the same bits as the slower quotient. */
        EACH(i, n) scratch[i] = scaled_by(careful, g[i], 1 / count);
        g = scratch;
    } else if (count != 1) {
        EACH(i, n) scratch[i] = over(careful, g[i], count);
        g = scratch;
    }
    if (decay != 0) {
        EACH(i, n) scratch[i] = g[i] + scaled_by(careful, weights[i], decay);
        g = scratch;
    }
    return g;
}

INLINE bool has_tiny_state(const f32 *s, Py_ssize_t at, Py_ssize_t n) { return s && has_tiny(s + at, n, TINY_STATE); }

/* A tile would wait for memory while the divider is idle. An earlier tile therefore requests its values in parts. */
enum { PART = 64, CACHE_LINE = 64 };
INLINE void prefetch(const Update *u, Py_ssize_t at) {
    for (Py_ssize_t i = at; i < at + PART; i += CACHE_LINE / sizeof(f32)) {
        __builtin_prefetch(u->gradient.data + i * item_bytes(u->gradient.codec));
        __builtin_prefetch(u->weights + i);
        __builtin_prefetch(u->out + i, 1);
        for (int slot = 0; slot < SLOTS_MAX && u->slots[slot]; slot++) __builtin_prefetch(u->slots[slot] + i);
    }
}

/* `OPTIMIZER(name) { body }` defines the function `name`, which runs the body for each tile. The body must update
 * the `n` elements that start at index `at`, using their gradient `g`. `inputs` is true if a gradient or a weight is
 * tiny, and `state` if any value is (see subnormal.h). Dead units usually have only tiny state. A scan costs a fifth
 * of an update, so after the first tile it starts only once the processor has met a subnormal number. */
#define OPTIMIZER(name)                                                                                                \
    INLINE void name##_tile(Update u, const f32 *g, Py_ssize_t at, Py_ssize_t n, bool inputs, bool state);             \
    VECTORIZED(void, name, (Update u), (u)) {                                                                          \
        float scratch[TILE];                                                                                           \
        bool found = false;                                                                                            \
        TILES(at, n, u.elements) {                                                                                     \
            const f32 *g = tile_of(u.gradient, at, n, scratch);                                                        \
            bool scan = wary && (found || (at % (4 * TILE) == 0 && (met_subnormal() || !at)));                         \
            bool inputs = scan && (has_tiny(g, n, TINY_GRADIENT) || has_tiny(u.weights + at, n, TINY_GRADIENT));       \
            bool state = scan && (has_tiny_state(u.slots[0], at, n) || has_tiny_state(u.slots[1], at, n));             \
            found = inputs || state || (scan && at);                                                                   \
            g = inputs ? mean(&u, g, at, n, scratch, true) : mean(&u, g, at, n, scratch, false);                       \
            for (Py_ssize_t done = 0, part; (part = Py_MIN(PART, n - done)) > 0; done += part) {                       \
                prefetch(&u, at + done + 2 * TILE);                                                                    \
                if (inputs) name##_tile(u, g + done, at + done, part, true, true);                                     \
                else if (state) name##_tile(u, g + done, at + done, part, false, true);                                \
                else name##_tile(u, g + done, at + done, part, false, false);                                          \
            }                                                                                                          \
            if (u.crc) crc_fold(u.crc, u.out + at, 4 * n);                                                             \
        }                                                                                                              \
    }                                                                                                                  \
    INLINE void name##_tile(Update u, const f32 *g, Py_ssize_t at, Py_ssize_t n, bool inputs, bool state)

OPTIMIZER(sgd) { EACH(i, n) u.out[at + i] = canonical(u.weights[at + i] - scaled_by(inputs, g[i], u.numbers[RATE])); }

OPTIMIZER(momentum) {
    float rate = u.numbers[RATE], momentum = u.numbers[OWN], nesterov = u.numbers[OWN + 1];
    EACH(i, n) {
        float velocity = scaled_by(state, u.slots[0][at + i], momentum) + g[i];
        float ahead = g[i] + scaled_by(state, velocity, momentum);
        u.out[at + i] = canonical(u.weights[at + i] - scaled_by(state, nesterov != 0 ? ahead : velocity, rate));
        u.slots_out[0][at + i] = canonical(velocity);
    }
}

/* Return whether Adam can skip its divisions: no value has a gradient, and every step is a negligible number. */
INLINE bool all_dead(const Update *u, const f32 *g, Py_ssize_t at, Py_ssize_t n, float negligible) {
    if (g[0] != 0) return false;
    int32_t dead = -1;
    for (Py_ssize_t i = 0; i < n; i++)
        dead &= below(g[i], FLT_TRUE_MIN) & below(u->slots[0][at + i], negligible) &
                -(bits_of(u->slots[1][at + i]) < INFINITE) & ~below(u->weights[at + i], TINY_GRADIENT);
    return dead;
}

OPTIMIZER(adam) {
    float stride = u.numbers[RATE], keep1 = u.numbers[OWN], beta2 = u.numbers[OWN + 1], keep2 = u.numbers[OWN + 2];
    float correction = u.numbers[OWN + 3], epsilon = u.numbers[OWN + 4], kept = u.numbers[OWN + 5];
    /* A first moment below this limit gives a step below 2^-72, which cannot change a weight that is not tiny. */
    float negligible = kept >= 0.5f ? Py_MIN(0x1p-100f, fabsf(epsilon / stride) * 0x1p-74f) : 0;
    if (state && !inputs && all_dead(&u, g, at, n, negligible)) {
        EACH(i, n) {
            u.out[at + i] = canonical(u.weights[at + i] * kept);
            u.slots_out[0][at + i] = canonical(u.slots[0][at + i] + scaled_by(true, g[i] - u.slots[0][at + i], keep1));
            u.slots_out[1][at + i] = canonical(scaled_by(true, u.slots[1][at + i], beta2));
        }
        return;
    }
    EACH(i, n) {
        float first = u.slots[0][at + i] + scaled_by(state, g[i] - u.slots[0][at + i], keep1);
        float second = scaled_by(state, u.slots[1][at + i], beta2) + scaled_by(inputs, square(inputs, g[i]), keep2);
        int32_t idle = state && !inputs ? below(first, negligible) & ~below(u.weights[at + i], TINY_GRADIENT) : 0;
        float pull = float_of(bits_of(first) & ~idle);
        float step = scaled_by(inputs, over(inputs, pull, root(state, second) / correction + epsilon), stride);
        u.out[at + i] = canonical(scaled_by(inputs, u.weights[at + i], kept) - step);
        u.slots_out[0][at + i] = canonical(first);
        u.slots_out[1][at + i] = canonical(second);
    }
}

OPTIMIZER(adagrad) {
    float stride = u.numbers[RATE], initial = u.numbers[OWN], epsilon = u.numbers[OWN + 1];
    EACH(i, n) {
        float squares = u.slots[0][at + i] + square(inputs, g[i]);
        float step = scaled_by(inputs, over(inputs, g[i], root(state, squares + initial) + epsilon), stride);
        u.out[at + i] = canonical(u.weights[at + i] - step);
        u.slots_out[0][at + i] = canonical(squares);
    }
}

OPTIMIZER(rmsprop) {
    float rate = u.numbers[RATE], alpha = u.numbers[OWN], share = u.numbers[OWN + 1];
    float epsilon = u.numbers[OWN + 2], momentum = u.numbers[OWN + 3], step[TILE];
    EACH(i, n) {
        float average = scaled_by(state, u.slots[0][at + i], alpha) + scaled_by(inputs, square(inputs, g[i]), share);
        step[i] = over(inputs, g[i], root(state, average) + epsilon);
        u.slots_out[0][at + i] = canonical(average);
    }
    if (momentum != 0) {
        const f32 *velocity = u.slots[1] + at;
        EACH(i, n) u.slots_out[1][at + i] = step[i] = canonical(scaled_by(state, velocity[i], momentum) + step[i]);
    } else if (u.slots_out[1] != u.slots[1]) {
        memmove(u.slots_out[1] + at, u.slots[1] + at, n * sizeof(f32));
    }
    EACH(i, n) u.out[at + i] = canonical(u.weights[at + i] - scaled_by(state, step[i], rate));
}

static const struct {
    const char *name;
    void (*loop)(Update);
    Py_ssize_t slots, numbers;
} OPTIMIZERS[] = {
    {"sgd", sgd, 0, OWN},
    {"momentum", momentum, 1, OWN + 2},
    {"adam", adam, 2, OWN + 6},
    {"adagrad", adagrad, 1, OWN + 2},
    {"rmsprop", rmsprop, 2, OWN + 4},
};

static PyObject *update(PyObject *module, PyObject *args) {
    const char *name;
    int codec, checksum;
    PyObject *numbers, *gradient, *weights, *slots, *out, *slots_out;
    if (!PyArg_ParseTuple(args, "sO!iOOO!OO!p", &name, &PyTuple_Type, &numbers, &codec, &gradient, &weights,
                          &PyTuple_Type, &slots, &out, &PyTuple_Type, &slots_out, &checksum))
        return NULL;
    size_t kind = 0;
    while (strcmp(name, OPTIMIZERS[kind].name))
        if (++kind == sizeof OPTIMIZERS / sizeof *OPTIMIZERS) return PyErr_Format(PyExc_ValueError, "no loop %s", name);
    Py_ssize_t slot_count = OPTIMIZERS[kind].slots, number_count = OPTIMIZERS[kind].numbers;
    if (PyTuple_Size(numbers) != number_count || Py_MIN(PyTuple_Size(slots), PyTuple_Size(slots_out)) < slot_count)
        return PyErr_Format(PyExc_ValueError, "%s needs %zd numbers and %zd slots", name, number_count, slot_count);

    Crc crc = CRC_START;
    Update u = {.elements = ANY, .crc = checksum && has_crc() ? &crc : NULL};
    for (Py_ssize_t i = 0; i < number_count; i++) {
        u.numbers[i] = (float)PyFloat_AsDouble(PyTuple_GetItem(numbers, i));
        if (PyErr_Occurred()) return NULL;
    }
    BUFFERS(held);
    u.out = borrow(&held, out, WRITE, 4, &u.elements);
    u.weights = borrow(&held, weights, READ, 4, &u.elements);
    u.gradient = borrow_values(&held, codec, gradient, &u.elements);
    for (Py_ssize_t i = 0; i < slot_count; i++) {
        u.slots[i] = borrow(&held, PyTuple_GetItem(slots, i), READ, 4, &u.elements);
        u.slots_out[i] = borrow(&held, PyTuple_GetItem(slots_out, i), WRITE, 4, &u.elements);
    }
    if (held.failed) return NULL;
    WITHOUT_GIL(4 * u.elements, OPTIMIZERS[kind].loop(u));
    return u.crc ? crc_result(u.crc, u.out, 4 * u.elements) : Py_NewRef(Py_None);
}

PyMethodDef optimizers_methods[] = {
    {"update", update, METH_VARARGS,
     "update(loop, numbers, codec, gradient, weights, slots, out, slots_out, checksum) -> CRC32C of `out`, or None"},
    {NULL},
};
