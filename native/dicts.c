/* See dicts.h. */

#include "dicts.h"
#include "keys.h"
#include "table.h"
#ifdef __linux__
#include <sys/mman.h>
#include <unistd.h>
#endif

#if PY_VERSION_HEX >= 0x030B0000 && PY_VERSION_HEX < 0x030F0000 && !defined(Py_GIL_DISABLED)
/* How a dict's table begins in these versions (pycore_dict.h). Places are only fetched, never read or written. */
typedef struct {
    Py_ssize_t references;
    uint8_t log2_places, log2_bytes, kind;
    uint32_t version;
    Py_ssize_t usable, entries;
    char places[];
} DictTable;

static void
fetch_place(PyObject *dict, PyObject *key)
{
    if (PyUnicode_CheckExact(key) || is_plain_key(key)) { /* their hashes are cheap or kept, and cannot fail */
        const DictTable *table = (const DictTable *)((PyDictObject *)dict)->ma_keys;
        size_t place = (size_t)PyObject_Hash(key) & (((size_t)1 << table->log2_places) - 1);
        __builtin_prefetch(table->places + (place << (table->log2_bytes - table->log2_places)), 1);
    }
}
#else
static void
fetch_place(PyObject *Py_UNUSED(dict), PyObject *Py_UNUSED(key))
{
}
#endif

#if defined(MADV_HUGEPAGE) && !defined(Py_GIL_DISABLED)
/* A dict clears a new table as soon as it has it, so the advice has to come from the allocator. */
#define TABLES_DOMAIN (PY_VERSION_HEX < 0x030D0000 ? PYMEM_DOMAIN_OBJ : PYMEM_DOMAIN_MEM)
#define ADVISED_BYTES_MIN ((size_t)2 << 20)

static PyMemAllocatorEx usual;
static int is_wrapped; /* this and the allocator are guarded by the interpreter's lock */

static void *
advising_malloc(void *context, size_t bytes)
{
    char *result = usual.malloc(context, bytes);
    if (result != NULL && bytes >= ADVISED_BYTES_MIN) {
        size_t before = (uintptr_t)result % (size_t)getpagesize();
        madvise(result - before, before + bytes, MADV_HUGEPAGE);
    }
    return result;
}

/* If other code has wrapped the allocator meanwhile, as tracemalloc does, ours stays inside that wrapper. */
static void
advise_tables(int wanted)
{
    PyMemAllocatorEx present;
    PyMem_GetAllocator(TABLES_DOMAIN, &present);
    if (wanted && !is_wrapped) {
        usual = present;
        present.malloc = advising_malloc;
        PyMem_SetAllocator(TABLES_DOMAIN, &present);
        is_wrapped = 1;
    }
    else if (!wanted && present.malloc == advising_malloc) {
        PyMem_SetAllocator(TABLES_DOMAIN, &usual);
        is_wrapped = 0;
    }
}
#else
static void
advise_tables(int Py_UNUSED(wanted))
{
}
#endif

/* -1: an exception. */
static int
set_all(PyObject *dict, PyObject *const *keys, PyObject *const *values, Py_ssize_t count)
{
    for (Py_ssize_t first = 0; first < count; first += GROUP) {
        Py_ssize_t last = Py_MIN(count, first + GROUP);
        for (Py_ssize_t at = first; at < last; at++) {
            fetch_place(dict, keys[at]);
        }
        for (Py_ssize_t at = first; at < last; at++) {
            if (PyDict_SetItem(dict, keys[at], values[at]) < 0) {
                return -1;
            }
        }
    }
    return 1;
}

/* The next group of keys with their ints. -1: an exception. */
static int
take_group(PyObject *dict, Lists *lists, SharedTexts *texts)
{
    PyObject *keys[GROUP], *values[GROUP];
    int count = 0, taken = 1;
    for (; taken > 0 && count < GROUP && lists->count; count++, lists->count--) {
        keys[count] = read_item(&lists->key, texts);
        values[count] = keys[count] == NULL ? NULL : PyLong_FromLongLong(next_value(lists));
        taken = values[count] == NULL ? -1 : 1;
    }
    if (taken > 0) {
        taken = set_all(dict, keys, values, count);
    }
    while (count--) {
        Py_XDECREF(keys[count]);
        Py_XDECREF(values[count]);
    }
    return taken;
}

/* Insert keys with values of any other type; returns as take_pickle. */
static int
take_objects(PyObject *dict, const char **data, const char *end)
{
    PyObject *both = value_of_pickle(*data, &end), *keys, *values;
    if (both == NULL) {
        return PyErr_Occurred() ? -1 : 0;
    }
    int taken = PyTuple_CheckExact(both) && PyTuple_GET_SIZE(both) == 2 &&
                PyList_CheckExact(keys = PyTuple_GET_ITEM(both, 0)) &&
                PyList_CheckExact(values = PyTuple_GET_ITEM(both, 1)) &&
                PyList_GET_SIZE(keys) == PyList_GET_SIZE(values);
    if (taken) {
        taken = set_all(dict, PySequence_Fast_ITEMS(keys), PySequence_Fast_ITEMS(values), PyList_GET_SIZE(keys));
    }
    Py_DECREF(both);
    *data = end;
    return taken;
}

int
take_pickle(PyObject *dict, const char **data, const char *end, SharedTexts *texts)
{
    Lists lists;
    int taken = 1;
    advise_tables(1);
    if (has_lists(*data, end, 0, &lists)) {
        *data = lists.end;
        while (taken > 0 && lists.count) {
            taken = take_group(dict, &lists, texts);
        }
    }
    else {
        taken = take_objects(dict, data, end);
    }
    advise_tables(0);
    return taken;
}
