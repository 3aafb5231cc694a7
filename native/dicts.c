/* See dicts.h. */

#include "dicts.h"
#ifdef __linux__
#include <sys/mman.h>
#include <unistd.h>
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
    for (Py_ssize_t at = 0; at < count; at++) {
        if (PyDict_SetItem(dict, keys[at], values[at]) < 0) {
            return -1;
        }
    }
    return 1;
}

/* Insert the next key with its int. -1: an exception. */
static int
take_pair(PyObject *dict, Lists *lists, SharedTexts *texts)
{
    PyObject *key = read_item(&lists->key, texts);
    PyObject *value = key == NULL ? NULL : PyLong_FromLongLong(next_value(lists));
    int failed = value == NULL || PyDict_SetItem(dict, key, value) < 0;
    Py_XDECREF(key);
    Py_XDECREF(value);
    return failed ? -1 : 1;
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
        for (; taken > 0 && lists.count; lists.count--) {
            taken = take_pair(dict, &lists, texts);
        }
    }
    else {
        taken = take_objects(dict, data, end);
    }
    advise_tables(0);
    return taken;
}
