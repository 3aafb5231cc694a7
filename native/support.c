/* See support.h. */

#include "support.h"

static size_t tracked_bytes;

int
yield_now(void)
{
    if (PyErr_CheckSignals() < 0) {
        return -1;
    }
    Py_BEGIN_ALLOW_THREADS
    Py_END_ALLOW_THREADS
    return 0;
}

int
add_type(PyObject *module, PyType_Spec *spec)
{
    PyObject *type = PyType_FromModuleAndSpec(module, spec, NULL);
    if (type == NULL) {
        return -1;
    }
    int failed = PyModule_AddType(module, (PyTypeObject *)type);
    Py_DECREF(type);
    return failed;
}

void
track_bytes(size_t *held_bytes, size_t now)
{
    tracked_bytes += now - *held_bytes;
    *held_bytes = now;
}

size_t
total_tracked_bytes(void)
{
    return tracked_bytes;
}

uint64_t
partition_hash(Py_hash_t hash, uint64_t prime)
{
    int64_t rest = finish_tuple_hash(add_to_tuple_hash(TUPLE_HASH_START, hash == -1 ? -2 : hash), 1) % (int64_t)prime;
    return (uint64_t)(rest < 0 ? rest + (int64_t)prime : rest);
}

int
has_arguments(Py_ssize_t nargs, Py_ssize_t minimum, Py_ssize_t maximum)
{
    if (nargs < minimum || nargs > maximum) {
        PyErr_Format(PyExc_TypeError, "expected %zd to %zd arguments, got %zd", minimum, maximum, nargs);
        return 0;
    }
    return 1;
}

int
is_dict(PyObject *arg)
{
    if (!PyDict_Check(arg)) {
        PyErr_SetString(PyExc_TypeError, "expected a dict");
        return 0;
    }
    return 1;
}

int
are_lists(PyObject *const *arg, Py_ssize_t count)
{
    for (Py_ssize_t at = 0; at < count; at++) {
        if (!PyList_CheckExact(arg[at])) {
            PyErr_SetString(PyExc_TypeError, "expected a list");
            return 0;
        }
    }
    return 1;
}

PyObject *
raise_length_mismatch(void)
{
    PyErr_SetString(PyExc_ValueError, "lists that belong together are not of equal length");
    return NULL;
}
