/* See lists.h. */

#include "lists.h"
#include "dicts.h"
#include "values.h"

static PyObject *
joined(PyObject *Py_UNUSED(module), PyObject *lists)
{
    if (!are_lists(&lists, 1)) {
        return NULL;
    }
    Py_ssize_t count = PyList_GET_SIZE(lists), total = 0, done = 0;
    for (Py_ssize_t at = 0; at < count; at++) {
        if (!PyList_CheckExact(PyList_GET_ITEM(lists, at))) {
            Py_RETURN_NONE;
        }
        total += PyList_GET_SIZE(PyList_GET_ITEM(lists, at));
    }
    PyObject *all = PyList_New(total);
    for (Py_ssize_t at = 0; all != NULL && at < count; at++) {
        PyObject *items = PyList_GET_ITEM(lists, at);
        for (Py_ssize_t of = 0; of < PyList_GET_SIZE(items) && done < total; of++) {
            PyObject *item = PyList_GET_ITEM(items, of);
            PyList_SET_ITEM(all, done++, Py_NewRef(item));
        }
    }
    if (all != NULL && done < total) { /* a list shrank after its length was counted */
        Py_DECREF(all);
        return raise_length_mismatch();
    }
    return all;
}

static PyObject *
kinds_of(PyObject *Py_UNUSED(module), PyObject *arg)
{
    PyObject *values = PySequence_Fast(arg, "values must be a collection");
    PyObject *kinds = values == NULL ? NULL : PySet_New(NULL);
    PyTypeObject *last = NULL; /* borrowed; the set keeps it alive */
    for (Py_ssize_t at = 0; kinds != NULL && at < PySequence_Fast_GET_SIZE(values); at++) {
        if (at + PREFETCH_DISTANCE < PySequence_Fast_GET_SIZE(values)) {
            PREFETCH(PySequence_Fast_GET_ITEM(values, at + PREFETCH_DISTANCE));
        }
        PyTypeObject *kind = Py_TYPE(PySequence_Fast_GET_ITEM(values, at));
        if (kind != last) {
            /* Hold a reference during the call, because a metaclass can define __hash__ or __eq__ in Python. */
            Py_INCREF(kind);
            int failed = PySet_Add(kinds, (PyObject *)kind) < 0;
            Py_DECREF(kind);
            if (failed) {
                Py_CLEAR(kinds);
            }
            last = kind;
        }
    }
    Py_XDECREF(values);
    return kinds;
}

/* A pair with the first 8 characters of its key. This prefix decides most comparisons without reading the key. */
typedef struct {
    uint64_t first;
    PyObject *key, *value;
    size_t number; /* original index, which makes the sort stable */
} Sorted;

static int
compare_pairs(const void *one, const void *other)
{
    const Sorted *a = one, *b = other;
    if (a->first != b->first) {
        return a->first < b->first ? -1 : 1;
    }
    Py_ssize_t a_length = PyUnicode_GET_LENGTH(a->key), b_length = PyUnicode_GET_LENGTH(b->key);
    size_t both = (size_t)(a_length < b_length ? a_length : b_length);
    int order = memcmp(PyUnicode_1BYTE_DATA(a->key), PyUnicode_1BYTE_DATA(b->key), both);
    if (order == 0) {
        order = a_length != b_length ? (a_length < b_length ? -1 : 1) : a->number < b->number ? -1 : 1;
    }
    return order;
}

static PyObject *
sort_pairs(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 2, 2) || !are_lists(args, 2)) {
        return NULL;
    }
    Py_ssize_t count = PyList_GET_SIZE(args[0]);
    PyObject **keys = ((PyListObject *)args[0])->ob_item, **values = ((PyListObject *)args[1])->ob_item;
    if (PyList_GET_SIZE(args[1]) != count) {
        return raise_length_mismatch();
    }
    Sorted *pairs = PyMem_RawMalloc(((size_t)count + 1) * sizeof(Sorted));
    if (pairs == NULL) {
        return PyErr_NoMemory();
    }
    for (Py_ssize_t at = 0; at < count; at++) {
        if (at + PREFETCH_DISTANCE < count) {
            PREFETCH(keys[at + PREFETCH_DISTANCE]);
        }
        PyObject *key = keys[at];
        if (!PyUnicode_CheckExact(key) || PyUnicode_KIND(key) != PyUnicode_1BYTE_KIND) {
            PyMem_RawFree(pairs);
            Py_RETURN_FALSE;
        }
        const unsigned char *text = PyUnicode_1BYTE_DATA(key);
        Py_ssize_t length = PyUnicode_GET_LENGTH(key);
        uint64_t first = 0;
        for (Py_ssize_t i = 0; i < 8; i++) {
            first = first << 8 | (i < length ? text[i] : 0);
        }
        pairs[at] = (Sorted){first, key, values[at], (size_t)at};
    }
    qsort(pairs, (size_t)count, sizeof(Sorted), compare_pairs);
    for (Py_ssize_t at = 0; at < count; at++) {
        keys[at] = pairs[at].key;
        values[at] = pairs[at].value;
    }
    PyMem_RawFree(pairs);
    Py_RETURN_TRUE;
}

static PyObject *
dump_lists(PyObject *Py_UNUSED(module), PyObject *lists)
{
    if (!PyTuple_CheckExact(lists) || PyTuple_GET_SIZE(lists) < 1 || PyTuple_GET_SIZE(lists) > 3) {
        Py_RETURN_NONE;
    }
    PyObject **items = ((PyTupleObject *)lists)->ob_item;
    return are_lists(items, PyTuple_GET_SIZE(lists)) ? pickle_of_lists(items, PyTuple_GET_SIZE(lists)) : NULL;
}

/* Return a line's UTF-8 bytes, or NULL if it is not an exact str or contains CR, LF or a lone surrogate. */
static const char *
text_of_line(PyObject *line, Py_ssize_t *bytes)
{
    const char *text = PyUnicode_CheckExact(line) ? PyUnicode_AsUTF8AndSize(line, bytes) : NULL;
    if (text == NULL) {
        PyErr_Clear();
        return NULL;
    }
    return memchr(text, '\n', (size_t)*bytes) || memchr(text, '\r', (size_t)*bytes) ? NULL : text;
}

static PyObject *
add_lines(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 2, 2) || !PyByteArray_Check(args[0])) {
        return PyErr_Occurred() ? NULL : PyErr_Format(PyExc_TypeError, "expected a bytearray");
    }
    int is_list = PyList_CheckExact(args[1]);
    Py_ssize_t count = is_list ? PyList_GET_SIZE(args[1]) : 1, size = PyByteArray_GET_SIZE(args[0]), more = 0, bytes;
    PyObject *const *lines = is_list ? ((PyListObject *)args[1])->ob_item : &args[1];
    for (Py_ssize_t at = 0; at < count; at++) {
        if (text_of_line(lines[at], &bytes) == NULL) {
            Py_RETURN_FALSE;
        }
        more += bytes + 1;
    }
    if (PyByteArray_Resize(args[0], size + more) < 0) {
        return NULL;
    }
    char *to = PyByteArray_AS_STRING(args[0]) + size;
    for (Py_ssize_t at = 0; at < count; at++) {
        const char *text = PyUnicode_AsUTF8AndSize(lines[at], &bytes);
        memcpy(to, text, (size_t)bytes);
        to[bytes] = '\n';
        to += bytes + 1;
    }
    Py_RETURN_TRUE;
}

static PyObject *
load_lists(PyObject *Py_UNUSED(module), PyObject *arg)
{
    Py_buffer data;
    if (PyObject_GetBuffer(arg, &data, PyBUF_SIMPLE) < 0) {
        return NULL;
    }
    const char *end = (const char *)data.buf + data.len;
    PyObject *value = value_of_pickle(data.buf, &end);
    PyBuffer_Release(&data);
    return value == NULL && !PyErr_Occurred() ? Py_NewRef(Py_None) : value;
}

static PyObject *
take_results(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 3, 3) || !is_dict(args[0])) {
        return NULL;
    }
    Py_ssize_t start = PyLong_AsSsize_t(args[2]);
    Py_buffer data;
    if ((start == -1 && PyErr_Occurred()) || PyObject_GetBuffer(args[1], &data, PyBUF_SIMPLE) < 0) {
        return NULL;
    }
    const char *first = data.buf, *end = first + data.len, *at = first + start;
    SharedTexts texts = new_shared_texts((size_t)data.len);
    int taken = 1;
    if (start < 0 || start > data.len) {
        PyErr_SetString(PyExc_ValueError, "the start is not within the data");
        taken = -1;
    }
    while (taken > 0) {
        start = at - first;
        taken = PyErr_CheckSignals() < 0 ? -1 : take_pickle(args[0], &at, end, &texts);
    }
    clear_shared_texts(&texts);
    PyBuffer_Release(&data);
    return taken < 0 ? NULL : PyLong_FromSsize_t(start);
}

static PyMethodDef functions[] = {
    {"joined", joined, METH_O, NULL},
    {"kinds_of", kinds_of, METH_O, NULL},
    FASTCALL(sort_pairs),
    {"dump_lists", dump_lists, METH_O, NULL},
    {"load_lists", load_lists, METH_O, NULL},
    FASTCALL(take_results),
    FASTCALL(add_lines),
    {NULL, NULL, 0, NULL},
};

int
add_lists_functions(PyObject *module)
{
    return PyModule_AddFunctions(module, functions);
}
