/* Defines the Python module. This file checks buffer arguments, selects the instruction set, and registers the
 * functions of all C files. */
#include "kernels.h"

void *borrow(Buffers *buffers, PyObject *object, int access, Py_ssize_t item_bytes, Py_ssize_t *items) {
    if (buffers->failed) return NULL;
    buffers->failed = true;
    if (buffers->count == sizeof buffers->views / sizeof *buffers->views || item_bytes <= 0)
        return PyErr_Format(PyExc_ValueError, "too many buffers, or items of %zd bytes", item_bytes);
    Py_buffer *view = &buffers->views[buffers->count];
    if (PyObject_GetBuffer(object, view, access) < 0) return NULL;
    buffers->count++;
    if (*items == ANY) *items = view->len / item_bytes;
    if (view->len % item_bytes || view->len / item_bytes != *items)
        return PyErr_Format(PyExc_ValueError, "expected %zd items of %zd bytes, received %zd bytes", *items, item_bytes,
                            view->len);
    buffers->failed = false;
    return view->buf;
}

void release(Buffers *buffers) {
    while (buffers->count) PyBuffer_Release(&buffers->views[--buffers->count]);
}

int instruction_set = BASELINE;
bool avoids_subnormals;
static const char *const NAMES[] = {"baseline", "avx2", "avx512"};

static int best_supported(void) {
#ifdef __x86_64__
    if (!__builtin_cpu_supports("avx2") || !__builtin_cpu_supports("fma")) return BASELINE;
    bool wide = __builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512bw") &&
                __builtin_cpu_supports("avx512dq") && __builtin_cpu_supports("avx512vl");
    return wide ? AVX512 : AVX2;
#else
    return BASELINE;
#endif
}

static PyObject *select_set(PyObject *module, PyObject *args) {
    const char *limit;
    int careful = false;
    if (!PyArg_ParseTuple(args, "s|p", &limit, &careful)) return NULL;
    int best = best_supported(), set = BASELINE;
    while (set < best && strcmp(limit, NAMES[set])) set++;
    instruction_set = set;
#ifdef __x86_64__
    careful |= !!__builtin_cpu_is("intel");
#endif
    avoids_subnormals = careful;
    return Py_NewRef(Py_None);
}

static PyObject *selected(PyObject *module, PyObject *unused) { return PyUnicode_FromString(NAMES[instruction_set]); }

PyMethodDef module_methods[] = {
    {"select", select_set, METH_VARARGS,
     "select(limit, careful=False): use the best instruction set up to `limit`; `careful` acts as on an Intel CPU."},
    {"selected", selected, METH_NOARGS, "selected(): the name of the instruction set in use."},
    {NULL},
};

/* build.py defines TABLES as TABLE(NAME) for each NAME.c. */
#define TABLE(name) extern PyMethodDef name##_methods[];
TABLES
#undef TABLE

static int add_functions(PyObject *module) {
#define TABLE(name) if (PyModule_AddFunctions(module, name##_methods) < 0) return -1;
    TABLES
    return 0;
}

static PyModuleDef_Slot slots[] = {{Py_mod_exec, add_functions}, {0, NULL}};
static PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_native", .m_slots = slots};

PyMODINIT_FUNC PyInit__native(void) { return PyModuleDef_Init(&definition); }
