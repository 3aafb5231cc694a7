/* See dicts.h. */

#include "dicts.h"

/* Insert ``count`` keys and values into the dict. Return 1 on success, or -1 with an exception set. */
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

/* Insert the next key and its int value into the dict. Return 1 on success, or -1 with an exception set. */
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

/* Insert keys whose values are not all ints. The return value is the same as for take_pickle(). */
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
    if (has_lists(*data, end, 0, &lists)) {
        *data = lists.end;
        for (; taken > 0 && lists.count; lists.count--) {
            taken = take_pair(dict, &lists, texts);
        }
    }
    else {
        taken = take_objects(dict, data, end);
    }
    return taken;
}
