/* Implements the inner loops of embedding tables: looking up, reading, inserting and updating rows, and summing
 * their gradients. The equivalent NumPy code is in server/shard/tables/store/ and numerics/tables/.
 *
 * A key is represented by its 64-bit hash. A stored row has `width` floats, which are `dim` weights followed by the
 * optimizer state. The row number -1 means that a key has no stored row. */
#include "kernels.h"

typedef int32_t i32 __attribute__((aligned(1), may_alias));

#define GOLDEN 0x9E3779B97F4A7C15ull
#define WIDTH_MAX 49152
/* Rows are scattered in memory, so each loop prefetches the row that it will need this many iterations later. */
#define AHEAD 12

INLINE uint64_t mixed(uint64_t x) {
    x = (x ^ (x >> 30)) * 0xBF58476D1CE4E5B9ull;
    x = (x ^ (x >> 27)) * 0x94D049BB133111EBull;
    return x ^ (x >> 31);
}

INLINE uint64_t unmixed(uint64_t x) {
    x = (x ^ (x >> 31) ^ (x >> 62)) * 0x319642B2D24D8EC3ull;
    x = (x ^ (x >> 27) ^ (x >> 54)) * 0x96DE1B173F119089ull;
    return x ^ (x >> 30) ^ (x >> 60);
}

INLINE void prefetch(const f32 *row, Py_ssize_t floats) {
    for (Py_ssize_t j = 0; j < floats && j < 128; j += 16) __builtin_prefetch(row + j);
}

static PyObject *invalid(const char *message) {
    PyErr_SetString(PyExc_ValueError, message);
    return NULL;
}

VECTORIZED(bool, all_between, (const i32 *rows, Py_ssize_t n, int32_t least, Py_ssize_t end), (rows, n, least, end)) {
    int32_t low = INT32_MAX, high = -1;
    for (Py_ssize_t i = 0; i < n; i++) {
        low = rows[i] < low ? rows[i] : low;
        high = rows[i] > high ? rows[i] : high;
    }
    return low >= least && high < end;
}

/* --- the index --- */

/* A hash table with linear probing that maps a key's hash to its row number. A cell holds the row number plus one,
 * or 0 if it is empty. */
typedef struct {
    u32 *cells;
    const u64 *hashes;
    Py_ssize_t size, capacity;
} Index;

INLINE Py_ssize_t home(const Index *index, uint64_t hash) { return ((hash * GOLDEN) >> 32) * index->size >> 32; }

/* Return the cell that holds the hash, or the first empty cell in its probe sequence. Return -1 if the index is
 * corrupt or full. */
INLINE Py_ssize_t cell_of(const Index *index, uint64_t hash) {
    Py_ssize_t cell = home(index, hash);
    for (Py_ssize_t left = index->size; left; left--) {
        uint32_t entry = index->cells[cell];
        if (entry > index->capacity) break;
        if (!entry || index->hashes[entry - 1] == hash) return cell;
        if (++cell == index->size) cell = 0;
    }
    return -1;
}

static bool find(Index index, const u64 *hashes, Py_ssize_t n, i32 *rows) {
    for (Py_ssize_t i = 0; i < n; i++) {
        if (i + 3 * AHEAD < n) {
            __builtin_prefetch(index.cells + home(&index, hashes[i + 3 * AHEAD]));
            Py_ssize_t cell = home(&index, hashes[i + AHEAD]);
            for (Py_ssize_t end = cell + 3; cell < end && cell < index.size; cell++) {
                uint32_t entry = index.cells[cell];
                __builtin_prefetch(index.hashes + (entry - 1 < index.capacity ? entry - 1 : 0));
            }
        }
        Py_ssize_t cell = cell_of(&index, hashes[i]);
        if (cell < 0) return false;
        rows[i] = (int32_t)index.cells[cell] - 1;
    }
    return true;
}

static bool add(Index index, const i32 *rows, Py_ssize_t n) {
    for (Py_ssize_t i = 0; i < n; i++) {
        if (i + AHEAD < n) __builtin_prefetch(index.cells + home(&index, index.hashes[rows[i + AHEAD]]), 1);
        Py_ssize_t cell = home(&index, index.hashes[rows[i]]);
        for (Py_ssize_t left = index.size; index.cells[cell]; cell = cell + 1 == index.size ? 0 : cell + 1)
            if (!--left) return false;
        index.cells[cell] = rows[i] + 1;
    }
    return true;
}

static Index borrow_index(Buffers *held, PyObject *cells, PyObject *hashes) {
    Index index = {.size = ANY, .capacity = ANY};
    index.cells = borrow(held, cells, WRITE, 4, &index.size);
    index.hashes = borrow(held, hashes, READ, 8, &index.capacity);
    if (!held->failed && (index.size < 1 || index.size > INT32_MAX || index.capacity > INT32_MAX - 1))
        held->failed = !invalid("the index has an invalid size");
    return index;
}

static PyObject *rows_find(PyObject *module, PyObject *args) {
    PyObject *a, *b, *c, *d;
    if (!PyArg_ParseTuple(args, "OOOO", &a, &b, &c, &d)) return NULL;
    BUFFERS(held);
    Py_ssize_t n = ANY;
    Index index = borrow_index(&held, a, b);
    const u64 *hashes = borrow(&held, c, READ, 8, &n);
    i32 *rows = borrow(&held, d, WRITE, 4, &n);
    if (held.failed) return NULL;
    bool done;
    WITHOUT_GIL(8 * n, done = find(index, hashes, n, rows));
    if (!done) return invalid("the index is corrupt");
    return Py_NewRef(Py_None);
}

static PyObject *rows_add(PyObject *module, PyObject *args) {
    PyObject *a, *b, *c;
    if (!PyArg_ParseTuple(args, "OOO", &a, &b, &c)) return NULL;
    BUFFERS(held);
    Py_ssize_t n = ANY;
    Index index = borrow_index(&held, a, b);
    const i32 *rows = borrow(&held, c, READ, 4, &n);
    if (held.failed) return NULL;
    if (!all_between(rows, n, 0, index.capacity)) return invalid("a row number is out of range");
    bool done;
    WITHOUT_GIL(n, done = add(index, rows, n));
    if (!done) return invalid("the index is full");
    return Py_NewRef(Py_None);
}

/* --- stored rows --- */

/* The parameters of one member's initial rows: `initial_parameters` in numerics/tables/keys.py. */
typedef struct {
    u64 salt, offset;
    f32 unit, padding;
} Start;

typedef struct {
    f32 *values;
    i64 *steps;
    u64 *hashes;
    const u32 *multipliers;
    Py_ssize_t capacity, width, dim, members;
    const Start *starts;
} Table;

/* Unpack `arrays`, which is the tuple `RowArrays._native` of server/shard/tables/store/arrays.py. */
static Table borrow_table(Buffers *held, PyObject *arrays) {
    Table table = {.capacity = ANY, .width = ANY, .members = ANY};
    PyObject *a, *b, *c, *d, *e;
    held->failed = !PyArg_ParseTuple(arrays, "OOOOnO", &a, &b, &c, &d, &table.dim, &e);
    if (held->failed) return table;
    table.multipliers = borrow(held, d, READ, 4, &table.width);
    table.starts = borrow(held, e, READ, sizeof(Start), &table.members);
    if (!held->failed && (table.members < 1 || table.dim < 1 || table.dim > table.width || table.width > WIDTH_MAX))
        held->failed = !invalid("the rows have an invalid width");
    table.values = borrow(held, a, WRITE, 4 * table.width, &table.capacity);
    table.steps = borrow(held, b, WRITE, 8, &table.capacity);
    table.hashes = borrow(held, c, WRITE, 8, &table.capacity);
    return table;
}

INLINE void initial(const Table *table, uint64_t hash, f32 *row) {
    const uint64_t key = unmixed(hash), last = table->members - 1;
    const Start *member = table->starts + (key >> 32 < last ? key >> 32 : last);
    const float unit = member->unit;
    const uint64_t start = mixed(key + member->offset) ^ member->salt;
    const Py_ssize_t dim = table->dim;
    if (unit == 0) {
        memset(row, 0, 4 * dim);
        return;
    }
    for (Py_ssize_t at = 0; at < dim; at += 16) {
        uint64_t words[8];
        int32_t halves[16];
        INDEPENDENT for (int j = 0; j < 8; j++) words[j] = mixed(start + (uint64_t)(at / 2 + j + 1) * GOLDEN);
        memcpy(halves, words, sizeof halves);
        int count = dim - at < 16 ? dim - at : 16;
        INDEPENDENT for (int j = 0; j < count; j++) row[at + j] = (float)(halves[j] >> 8) * unit;
    }
}

/* Hash a row's key, step and values. The "fingerprint" of a table is the sum of these hashes over its rows. */
INLINE uint64_t fingerprint(const u32 *multipliers, Py_ssize_t width, uint64_t hash, int64_t step, const f32 *row) {
    const u32 *words = (const u32 *)row;
    uint64_t sum = (uint64_t)step * GOLDEN;
    for (Py_ssize_t j = 0; j < width; j++) sum += (uint64_t)words[j] * multipliers[j];
    return mixed(sum ^ hash);
}

INLINE void copy(f32 *out, const f32 *row, Py_ssize_t floats) {
    Py_ssize_t j = 0;
    for (; j + 16 <= floats; j += 16) memcpy(out + j, row + j, 64);
    if (j < floats) memcpy(out + j, row + j, 4 * (floats - j));
}

VECTORIZED(void, gather, (Table table, const i32 *rows, const u64 *hashes, Py_ssize_t n, f32 *out),
           (table, rows, hashes, n, out)) {
    for (Py_ssize_t i = 0; i < n; i++, out += table.dim) {
        if (i + 2 * AHEAD < n && rows[i + 2 * AHEAD] >= 0)
            prefetch(table.values + rows[i + 2 * AHEAD] * table.width, table.dim);
        if (rows[i] < 0) initial(&table, hashes[i], out);
        else copy(out, table.values + rows[i] * table.width, table.dim);
    }
}

static PyObject *rows_gather(PyObject *module, PyObject *args) {
    PyObject *arrays, *a, *b, *c;
    if (!PyArg_ParseTuple(args, "O!OOO", &PyTuple_Type, &arrays, &a, &b, &c)) return NULL;
    BUFFERS(held);
    Py_ssize_t n = ANY;
    Table table = borrow_table(&held, arrays);
    if (held.failed) return NULL;
    const i32 *rows = borrow(&held, a, READ, 4, &n);
    const u64 *hashes = borrow(&held, b, READ, 8, &n);
    f32 *out = borrow(&held, c, WRITE, 4 * table.dim, &n);
    if (held.failed) return NULL;
    if (!all_between(rows, n, -1, table.capacity)) return invalid("a row number is out of range");
    WITHOUT_GIL(n * table.dim, gather(table, rows, hashes, n, out));
    return Py_NewRef(Py_None);
}

VECTORIZED(uint64_t, insert,
           (Table table, const i32 *rows, const u64 *hashes, const i64 *steps, const f32 *values, Py_ssize_t columns,
            Py_ssize_t n),
           (table, rows, hashes, steps, values, columns, n)) {
    uint64_t change = 0;
    for (Py_ssize_t i = 0; i < n; i++) {
        if (i + AHEAD < n) prefetch(table.values + rows[i + AHEAD] * table.width, table.width);
        f32 *row = table.values + rows[i] * table.width;
        if (values) copy(row, values + i * columns, columns);
        else initial(&table, hashes[i], row);
        memset(row + columns, 0, 4 * (table.width - columns));
        table.hashes[rows[i]] = hashes[i];
        table.steps[rows[i]] = steps[i];
        change += fingerprint(table.multipliers, table.width, hashes[i], steps[i], row);
    }
    return change;
}

/* Store new rows, and return the amount to add to the table's fingerprint. */
static PyObject *rows_insert(PyObject *module, PyObject *args) {
    PyObject *arrays, *a, *b, *c, *d;
    Py_ssize_t columns, n = ANY;
    if (!PyArg_ParseTuple(args, "O!OOOOn", &PyTuple_Type, &arrays, &a, &b, &c, &d, &columns)) return NULL;
    BUFFERS(held);
    Table table = borrow_table(&held, arrays);
    if (held.failed) return NULL;
    if (columns != table.dim && (columns != table.width || d == Py_None)) return invalid("the rows have another width");
    const i32 *rows = borrow(&held, a, READ, 4, &n);
    const u64 *hashes = borrow(&held, b, READ, 8, &n);
    const i64 *steps = borrow(&held, c, READ, 8, &n);
    const f32 *values = d == Py_None ? NULL : borrow(&held, d, READ, 4 * columns, &n);
    if (held.failed) return NULL;
    if (!all_between(rows, n, 0, table.capacity)) return invalid("a row number is out of range");
    uint64_t change;
    WITHOUT_GIL(n * table.width, change = insert(table, rows, hashes, steps, values, columns, n));
    return PyLong_FromUnsignedLongLong(change);
}

/* --- optimizers (see `Formula`, `RowUpdateRule` and `updated` in numerics/tables/optimizers.py) --- */

enum { SGD, ADAGRAD, ROWWISE_ADAGRAD, ADAM, FTRL, FTRL_ANY_RATE };

typedef struct {
    int formula;
    float divisor, rate, decay, epsilon, initial, first, second;
} Rule;

INLINE void update_row(const Rule r, Py_ssize_t dim, f32 *restrict w, const f32 *restrict g) {
    f32 *restrict s = w + dim;
    if (r.formula == SGD) {
        INDEPENDENT for (Py_ssize_t j = 0; j < dim; j++) w[j] = canonical(w[j] - g[j] * r.rate);
    } else if (r.formula == ADAGRAD) {
        INDEPENDENT for (Py_ssize_t j = 0; j < dim; j++) {
            float squares = s[j] + g[j] * g[j];
            w[j] = canonical(w[j] - g[j] / (sqrtf(squares + r.initial) + r.epsilon) * r.rate);
            s[j] = canonical(squares);
        }
    } else if (r.formula == ROWWISE_ADAGRAD) {
        float lanes[8] = {0};
        Py_ssize_t at = 0;
        for (; at + 8 <= dim; at += 8) INDEPENDENT for (int j = 0; j < 8; j++) lanes[j] += g[at + j] * g[at + j];
        for (int j = 0; at + j < dim; j++) lanes[j] += g[at + j] * g[at + j];
        float sum = ((lanes[0] + lanes[4]) + (lanes[2] + lanes[6])) + ((lanes[1] + lanes[5]) + (lanes[3] + lanes[7]));
        float squares = s[0] + sum / (float)dim, stride = r.rate / (sqrtf(squares + r.initial) + r.epsilon);
        INDEPENDENT for (Py_ssize_t j = 0; j < dim; j++) w[j] = canonical(w[j] - g[j] * stride);
        s[0] = canonical(squares);
    } else if (r.formula == ADAM) {
        INDEPENDENT for (Py_ssize_t j = 0; j < dim; j++) {
            float mean = s[j] + (g[j] - s[j]) * r.first;
            float squares = s[dim + j] + (g[j] * g[j] - s[dim + j]) * r.second;
            w[j] = canonical(w[j] - mean / (sqrtf(squares) + r.epsilon) * r.rate);
            s[j] = canonical(mean);
            s[dim + j] = canonical(squares);
        }
    } else {
        if (r.formula == FTRL_ANY_RATE) {
            INDEPENDENT for (Py_ssize_t j = 0; j < dim; j++) {
                float linear = s[dim + j], scale = (r.epsilon + sqrtf(s[j] + r.initial)) / r.rate + r.second;
                int moved = (w[j] != 0) & (linear != 0) & ((copysignf(r.first, linear) - linear) / scale != w[j]);
                s[dim + j] = moved ? -(w[j] * scale + copysignf(r.first, w[j])) : linear;
            }
        }
        INDEPENDENT for (Py_ssize_t j = 0; j < dim; j++) {
            float squares = s[j] + g[j] * g[j], root = sqrtf(squares + r.initial);
            float linear = s[dim + j] + (g[j] - (root - sqrtf(s[j] + r.initial)) / r.rate * w[j]);
            float weight = (copysignf(r.first, linear) - linear) / ((r.epsilon + root) / r.rate + r.second);
            w[j] = fabsf(linear) <= r.first ? 0.0f : canonical(weight);
            s[j] = canonical(squares);
            s[dim + j] = canonical(linear);
        }
    }
}

VECTORIZED(uint64_t, update,
           (Table table, Rule rule, int64_t step, const i32 *rows, const u64 *hashes, const f32 *gradients,
            Py_ssize_t n, f32 *before, f32 *scratch),
           (table, rule, step, rows, hashes, gradients, n, before, scratch)) {
    const Py_ssize_t dim = table.dim, width = table.width;
    uint64_t change = 0;
    for (Py_ssize_t i = 0; i < n; i++, before += width) {
        if (i + AHEAD < n && rows[i + AHEAD] >= 0) {
            prefetch(table.values + rows[i + AHEAD] * width, width);
            __builtin_prefetch(table.steps + rows[i + AHEAD]);
        }
        if (rows[i] < 0) {
            initial(&table, hashes[i], before);
            continue;
        }
        f32 *row = table.values + rows[i] * width;
        const f32 *g = gradients + i * dim;
        copy(before, row, width);
        change -= fingerprint(table.multipliers, width, hashes[i], table.steps[rows[i]], row);
        if (rule.divisor != 1) {
            INDEPENDENT for (Py_ssize_t j = 0; j < dim; j++) scratch[j] = g[j] / rule.divisor;
            g = scratch;
        }
        if (rule.decay != 0) {
            INDEPENDENT for (Py_ssize_t j = 0; j < dim; j++) scratch[j] = g[j] + row[j] * rule.decay;
            g = scratch;
        }
        update_row(rule, dim, row, g);
        table.steps[rows[i]] = step;
        change += fingerprint(table.multipliers, width, hashes[i], step, row);
    }
    return change;
}

/* Apply one optimizer step to stored rows, and return the amount to add to the table's fingerprint. */
static PyObject *rows_update(PyObject *module, PyObject *args) {
    PyObject *arrays, *a, *b, *c, *d;
    Rule r;
    long long step;
    if (!PyArg_ParseTuple(args, "O!(ifffffff)LOOOO", &PyTuple_Type, &arrays, &r.formula, &r.divisor, &r.rate, &r.decay,
                          &r.epsilon, &r.initial, &r.first, &r.second, &step, &a, &b, &c, &d))
        return NULL;
    BUFFERS(held);
    Py_ssize_t n = ANY;
    Table table = borrow_table(&held, arrays);
    if (held.failed) return NULL;
    const i32 *rows = borrow(&held, a, READ, 4, &n);
    const u64 *hashes = borrow(&held, b, READ, 8, &n);
    const f32 *gradients = borrow(&held, c, READ, 4 * table.dim, &n);
    f32 *before = borrow(&held, d, WRITE, 4 * table.width, &n);
    if (held.failed) return NULL;
    const Py_ssize_t slots[] = {0, table.dim, 1, 2 * table.dim, 2 * table.dim, 2 * table.dim};
    if (r.formula < SGD || r.formula > FTRL_ANY_RATE || table.dim + slots[r.formula] > table.width)
        return invalid("the rows have no room for this optimizer");
    if (!all_between(rows, n, -1, table.capacity)) return invalid("a row number is out of range");
    f32 *scratch = PyMem_Malloc(4 * table.dim);
    if (!scratch) return PyErr_NoMemory();
    uint64_t change;
    WITHOUT_GIL(n * table.width, change = update(table, r, step, rows, hashes, gradients, n, before, scratch));
    PyMem_Free(scratch);
    return PyLong_FromUnsignedLongLong(change);
}

VECTORIZED(uint64_t, fingerprints,
           (const u32 *multipliers, Py_ssize_t width, const u64 *hashes, const i64 *steps, const f32 *values,
            Py_ssize_t n),
           (multipliers, width, hashes, steps, values, n)) {
    uint64_t sum = 0;
    for (Py_ssize_t i = 0; i < n; i++) sum += fingerprint(multipliers, width, hashes[i], steps[i], values + i * width);
    return sum;
}

static PyObject *rows_fingerprint(PyObject *module, PyObject *args) {
    PyObject *a, *b, *c, *d;
    if (!PyArg_ParseTuple(args, "OOOO", &a, &b, &c, &d)) return NULL;
    BUFFERS(held);
    Py_ssize_t width = ANY, n = ANY;
    const u32 *multipliers = borrow(&held, a, READ, 4, &width);
    if (!held.failed && (width < 1 || width > WIDTH_MAX)) return invalid("the rows have an invalid width");
    const u64 *hashes = borrow(&held, b, READ, 8, &n);
    const i64 *steps = borrow(&held, c, READ, 8, &n);
    const f32 *values = borrow(&held, d, READ, 4 * width, &n);
    if (held.failed) return NULL;
    uint64_t sum;
    WITHOUT_GIL(n * width, sum = fingerprints(multipliers, width, hashes, steps, values, n));
    return PyLong_FromUnsignedLongLong(sum);
}

/* --- batches --- */

/* Write the distinct keys to `found` in the order of their first occurrence, and return their number. `inverse[i]`
 * receives the index of `keys[i]` in `found`. */
static Py_ssize_t distinct(Index index, const u64 *keys, Py_ssize_t n, u64 *found, i32 *inverse) {
    Py_ssize_t count = 0;
    for (Py_ssize_t i = 0; i < n; i++) {
        if (i + AHEAD < n) __builtin_prefetch(index.cells + home(&index, keys[i + AHEAD]));
        Py_ssize_t cell = cell_of(&index, keys[i]);
        uint32_t entry = index.cells[cell];
        found[count] = keys[i];
        count += !entry;
        index.cells[cell] = entry = entry ? entry : (uint32_t)count;
        inverse[i] = entry - 1;
    }
    return count;
}

static PyObject *rows_distinct(PyObject *module, PyObject *args) {
    PyObject *a, *b, *c;
    if (!PyArg_ParseTuple(args, "OOO", &a, &b, &c)) return NULL;
    BUFFERS(held);
    Py_ssize_t n = ANY, count;
    const u64 *hashes = borrow(&held, a, READ, 8, &n);
    u64 *found = borrow(&held, b, WRITE, 8, &n);
    i32 *inverse = borrow(&held, c, WRITE, 4, &n);
    if (held.failed) return NULL;
    if (n > INT32_MAX / 2 - 1) return invalid("the batch has too many keys");
    Index index = {PyMem_Calloc(2 * n + 1, 4), found, 2 * n + 1, n};
    if (!index.cells) return PyErr_NoMemory();
    WITHOUT_GIL(8 * n, count = distinct(index, hashes, n, found, inverse));
    PyMem_Free(index.cells);
    return PyLong_FromSsize_t(count);
}

VECTORIZED(void, move, (bool adding, Py_ssize_t dim, const i32 *rows, Py_ssize_t n, f32 *scattered, f32 *dense),
           (adding, dim, rows, n, scattered, dense)) {
    for (Py_ssize_t i = 0; i < n; i++, dense += dim) {
        if (i + AHEAD < n) prefetch(scattered + rows[i + AHEAD] * dim, dim);
        f32 *row = scattered + rows[i] * dim;
        if (!adding) copy(dense, row, dim);
        else INDEPENDENT for (Py_ssize_t j = 0; j < dim; j++) row[j] += dense[j];
    }
}

static PyObject *moved(PyObject *args, bool adding) {
    PyObject *a, *b, *c;
    Py_ssize_t dim, capacity = ANY, n = ANY;
    if (!PyArg_ParseTuple(args, "nOOO", &dim, &a, &b, &c)) return NULL;
    if (dim < 1 || dim > WIDTH_MAX) return invalid("the rows have an invalid width");
    BUFFERS(held);
    f32 *scattered = borrow(&held, a, adding ? WRITE : READ, 4 * dim, &capacity);
    const i32 *rows = borrow(&held, b, READ, 4, &n);
    f32 *dense = borrow(&held, c, adding ? READ : WRITE, 4 * dim, &n);
    if (held.failed) return NULL;
    if (!all_between(rows, n, 0, capacity)) return invalid("a row number is out of range");
    WITHOUT_GIL(n * dim, move(adding, dim, rows, n, scattered, dense));
    return Py_NewRef(Py_None);
}

/* Set out[i] = source[rows[i]] for each i. The Python arguments are (dim, source, rows, out). */
static PyObject *rows_take(PyObject *module, PyObject *args) { return moved(args, false); }

/* Compute sums[rows[i]] += gradients[i] in ascending order of i. The Python arguments are (dim, sums, rows,
 * gradients). */
static PyObject *rows_add_at(PyObject *module, PyObject *args) { return moved(args, true); }

typedef struct {
    u64 *hashes;
    f32 *gradients;
    uint8_t *counts;
    Py_ssize_t n;
} Batch;

VECTORIZED(Py_ssize_t, merge, (Py_ssize_t dim, Batch a, Batch b, Batch out), (dim, a, b, out)) {
    Py_ssize_t i = 0, k = 0, n = 0;
    for (; i < a.n || k < b.n; n++) {
        bool from_a = i < a.n && (k == b.n || a.hashes[i] <= b.hashes[k]);
        bool from_b = k < b.n && (i == a.n || b.hashes[k] <= a.hashes[i]);
        const f32 *left = a.gradients + i * dim, *right = b.gradients + k * dim;
        f32 *row = out.gradients + n * dim;
        if (!from_a || !from_b) copy(row, from_a ? left : right, dim);
        else INDEPENDENT for (Py_ssize_t j = 0; j < dim; j++) row[j] = left[j] + right[j];
        out.hashes[n] = from_a ? a.hashes[i] : b.hashes[k];
        if (out.counts) {
            int count = (from_a ? a.counts[i] : 0) + (from_b ? b.counts[k] : 0);
            out.counts[n] = count < 255 ? count : 255;
        }
        i += from_a;
        k += from_b;
    }
    return n;
}

/* Merge two batches that are sorted by hash, adding the gradients of equal keys. Return the number of keys in the
 * result.
 *
 * The Python arguments are (dim, left, right, out). Each batch is a tuple (hashes, gradients, counts), in which
 * counts may be None. */
static PyObject *rows_merge(PyObject *module, PyObject *args) {
    PyObject *o[9];
    Py_ssize_t dim, count;
    if (!PyArg_ParseTuple(args, "n(OOO)(OOO)(OOO)", &dim, o, o + 1, o + 2, o + 3, o + 4, o + 5, o + 6, o + 7, o + 8))
        return NULL;
    if (dim < 1 || dim > WIDTH_MAX) return invalid("the rows have an invalid width");
    BUFFERS(held);
    Batch batches[3];
    for (int i = 0; i < 3 && !held.failed; i++) {
        Batch *batch = batches + i;
        int access = i == 2 ? WRITE : READ;
        batch->n = i == 2 ? batches[0].n + batches[1].n : ANY;
        batch->hashes = borrow(&held, o[3 * i], access, 8, &batch->n);
        batch->gradients = borrow(&held, o[3 * i + 1], access, 4 * dim, &batch->n);
        batch->counts = o[8] == Py_None ? NULL : borrow(&held, o[3 * i + 2], access, 1, &batch->n);
    }
    if (held.failed) return NULL;
    WITHOUT_GIL(batches[2].n * dim, count = merge(dim, batches[0], batches[1], batches[2]));
    return PyLong_FromSsize_t(count);
}

#define METHOD(name) {#name, name, METH_VARARGS, NULL}
PyMethodDef rows_methods[] = {
    METHOD(rows_find),        METHOD(rows_add),      METHOD(rows_gather), METHOD(rows_insert), METHOD(rows_update),
    METHOD(rows_fingerprint), METHOD(rows_distinct), METHOD(rows_take),   METHOD(rows_add_at), METHOD(rows_merge),
    {NULL},
};
