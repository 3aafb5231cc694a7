/* See collect.h. */

#include "collect.h"
#include "keys.h"

static int
is_pair(PyObject *pair)
{
    return PyTuple_CheckExact(pair) && PyTuple_GET_SIZE(pair) == 2;
}

/* Callback that collects one pair. It returns 1 on success, 0 without any change if the pair must be handled in
 * Python, or -1 with an exception set. */
typedef int (*Take)(PyObject *target, PyObject *second_target, PyObject *pair);

/* Equivalent to sums[key] = sums.get(key, 0) + value. If ``each`` is not NULL, it replaces the value. */
static int
take_sum(PyObject *sums, PyObject *each, PyObject *pair)
{
    /* Unlike a count, a sum can continue with floats, so it accepts the same keys as take_group(). */
    int (*accepts)(PyObject *) = each == NULL ? is_plain_key : is_canonical_key;
    if (!is_pair(pair) || !accepts(PyTuple_GET_ITEM(pair, 0))) {
        return 0;
    }
    PyObject *key = PyTuple_GET_ITEM(pair, 0);
    PyObject *value = each == NULL ? PyTuple_GET_ITEM(pair, 1) : each;
    if (!PyLong_CheckExact(value)) {
        return 0;
    }
    PyObject *sum = PyDict_GetItemWithError(sums, key);
    if (sum == NULL) {
        return PyErr_Occurred() || PyDict_SetItem(sums, key, value) < 0 ? -1 : 1;
    }
    if (!PyLong_CheckExact(sum)) {
        return 0;
    }
    PyObject *total = PyNumber_Add(sum, value);
    if (total == NULL) {
        return -1;
    }
    int failed = PyDict_SetItem(sums, key, total);
    Py_DECREF(total);
    return failed < 0 ? -1 : 1;
}

/* Set groups[key] to a new list of the first ``count`` values. Return -1 with an exception set on failure. */
static int
set_list(PyObject *groups, PyObject *key, PyObject *const *values, Py_ssize_t count)
{
    PyObject *list = PyList_New(count);
    if (list == NULL) {
        return -1;
    }
    for (Py_ssize_t at = 0; at < count; at++) {
        Py_INCREF(values[at]);
        PyList_SET_ITEM(list, at, values[at]);
    }
    int failed = PyDict_SetItem(groups, key, list);
    Py_DECREF(list);
    return failed < 0 ? -1 : 0;
}

/* Equivalent to groups.setdefault(key, []).append(value). */
static int
take_group(PyObject *groups, PyObject *Py_UNUSED(second_target), PyObject *pair)
{
    /* Accepting more keys would change float sums: rejected pairs are counted only approximately, and the count
     * determines when a combiner runs. */
    if (!is_pair(pair) || !is_plain_key(PyTuple_GET_ITEM(pair, 0))) {
        return 0;
    }
    PyObject *key = PyTuple_GET_ITEM(pair, 0);
    PyObject *value = PyTuple_GET_ITEM(pair, 1);
    PyObject *list = PyDict_GetItemWithError(groups, key);
    if (list == NULL) {
        return PyErr_Occurred() || set_list(groups, key, &value, 1) < 0 ? -1 : 1;
    }
    if (!PyList_CheckExact(list)) {
        return 0;
    }
    return PyList_Append(list, value) < 0 ? -1 : 1;
}

/* Equivalent to keys.append(key) and values.append(value). The key can have any type. */
static int
take_key_and_value(PyObject *keys, PyObject *values, PyObject *pair)
{
    if (!is_pair(pair)) {
        return 0;
    }
    if (PyList_Append(keys, PyTuple_GET_ITEM(pair, 0)) < 0) {
        return -1;
    }
    return PyList_Append(values, PyTuple_GET_ITEM(pair, 1)) < 0 ? -1 : 1;
}

/* Collect pairs from an iterator. Return the number of pairs, or a 1-tuple with the first unsupported pair. */
static PyObject *
take_iterator(PyObject *target, PyObject *second_target, PyObject *pairs, Take take)
{
    if (!PyIter_Check(pairs)) {
        PyErr_SetString(PyExc_TypeError, "pairs must be an iterator");
        return NULL;
    }
    Py_ssize_t done = 0;
    PyObject *pair;
    while ((pair = PyIter_Next(pairs)) != NULL) {
        int taken = take(target, second_target, pair);
        if (taken == 0) {
            PyObject *rejected = PyTuple_Pack(1, pair);
            Py_DECREF(pair);
            return rejected;
        }
        Py_DECREF(pair);
        if (taken < 0 || yield_periodically(++done) < 0) {
            return NULL;
        }
    }
    return PyErr_Occurred() ? NULL : PyLong_FromSsize_t(done);
}

/* Collect pairs from a list. Return None if all were collected, and otherwise the number collected. Return 0 if
 * ``pairs`` is not a list. */
static PyObject *
take_list(PyObject *target, PyObject *second_target, PyObject *pairs, Take take)
{
    if (!PyList_CheckExact(pairs)) {
        return PyLong_FromLong(0);
    }
    Py_ssize_t done = 0;
    while (done < PyList_GET_SIZE(pairs)) {
        PyObject *pair = PyList_GET_ITEM(pairs, done);
        Py_INCREF(pair);
        int taken = take(target, second_target, pair);
        Py_DECREF(pair);
        if (taken == 0) {
            return PyLong_FromSsize_t(done);
        }
        if (taken < 0 || yield_periodically(++done) < 0) {
            return NULL;
        }
    }
    Py_RETURN_NONE;
}

typedef PyObject *(*TakeAll)(PyObject *target, PyObject *second_target, PyObject *pairs, Take take);

static PyObject *
add(PyObject *const *args, Py_ssize_t nargs, TakeAll take_all)
{
    if (!has_arguments(nargs, 2, 3) || !is_dict(args[0])) {
        return NULL;
    }
    PyObject *each = nargs == 3 && args[2] != Py_None ? args[2] : NULL;
    return take_all(args[0], each, args[1], take_sum);
}

static PyObject *
append(PyObject *const *args, Py_ssize_t nargs, TakeAll take_all)
{
    if (!has_arguments(nargs, 2, 2) || !is_dict(args[0])) {
        return NULL;
    }
    return take_all(args[0], NULL, args[1], take_group);
}

static PyObject *
part(PyObject *const *args, Py_ssize_t nargs, TakeAll take_all)
{
    if (!has_arguments(nargs, 3, 3) || !are_lists(args, 2)) {
        return NULL;
    }
    return take_all(args[0], args[1], args[2], take_key_and_value);
}

#define DEFINE_COLLECTOR(name, collect, take_all)                                               \
    static PyObject *name(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs) \
    {                                                                                           \
        return collect(args, nargs, take_all);                                                  \
    }

DEFINE_COLLECTOR(add_pairs, add, take_list)
DEFINE_COLLECTOR(add_from, add, take_iterator)
DEFINE_COLLECTOR(append_pairs, append, take_list)
DEFINE_COLLECTOR(append_from, append, take_iterator)
DEFINE_COLLECTOR(part_pairs, part, take_list)
DEFINE_COLLECTOR(part_from, part, take_iterator)

static PyObject *
deal_out(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 5, 5) || !are_lists(args, 2) || !are_lists(args + 3, 2)) {
        return NULL;
    }
    PyObject *keys = args[0], *values = args[1], *key_lists = args[3], *value_lists = args[4];
    Py_ssize_t prime = PyLong_AsSsize_t(args[2]);
    if (prime == -1 && PyErr_Occurred()) {
        return NULL;
    }
    Py_ssize_t partitions = PyList_GET_SIZE(key_lists);
    if (prime < 1 || partitions < 1 || PyList_GET_SIZE(value_lists) != partitions ||
        PyList_GET_SIZE(keys) != PyList_GET_SIZE(values)) {
        return raise_length_mismatch();
    }
    for (Py_ssize_t at = 0; at < partitions; at++) {
        PyObject *targets[2] = {PyList_GET_ITEM(key_lists, at), PyList_GET_ITEM(value_lists, at)};
        if (!are_lists(targets, 2)) {
            return NULL;
        }
    }
    for (Py_ssize_t at = 0; at < PyList_GET_SIZE(keys); at++) {
        PyObject *key = PyList_GET_ITEM(keys, at);
        if (!is_canonical_key(key)) {
            return PyLong_FromSsize_t(at);
        }
        PyObject *mixed = PyTuple_Pack(1, key);
        if (mixed == NULL) {
            return NULL;
        }
        Py_hash_t hashed = PyObject_Hash(mixed);
        Py_DECREF(mixed);
        if (hashed == -1) {
            return NULL;
        }
        Py_ssize_t partition = (Py_ssize_t)(hashed % prime);
        partition = (partition < 0 ? partition + prime : partition) % partitions;
        if (PyList_Append(PyList_GET_ITEM(key_lists, partition), key) < 0 ||
            PyList_Append(PyList_GET_ITEM(value_lists, partition), PyList_GET_ITEM(values, at)) < 0) {
            return NULL;
        }
    }
    Py_RETURN_NONE;
}

static PyObject *
extend_lists(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 4, 4) || !is_dict(args[0]) || !are_lists(args + 1, 1) || !are_lists(args + 3, 1)) {
        return NULL;
    }
    PyObject *groups = args[0], *keys = args[1], *values = args[3];
    PyObject *counts = args[2] == Py_None ? NULL : args[2];
    if (counts != NULL && !are_lists(&counts, 1)) {
        return NULL;
    }
    Py_ssize_t first = 0, at = 0;
    for (; at < PyList_GET_SIZE(keys); at++) {
        Py_ssize_t count = 1;
        if (counts != NULL) {
            count = at < PyList_GET_SIZE(counts) ? PyLong_AsSsize_t(PyList_GET_ITEM(counts, at)) : -1;
            if (count == -1 && PyErr_Occurred()) {
                return NULL;
            }
        }
        PyObject *key = PyList_GET_ITEM(keys, at);
        if (!is_canonical_key(key)) {
            return PyLong_FromSsize_t(at);
        }
        PyObject *list = PyDict_GetItemWithError(groups, key);
        if (list == NULL && PyErr_Occurred()) {
            return NULL;
        }
        if (list != NULL && !PyList_CheckExact(list)) {
            return PyLong_FromSsize_t(at);
        }
        if (count < 0 || count > PyList_GET_SIZE(values) - first) {
            return raise_length_mismatch();
        }
        PyObject **items = ((PyListObject *)values)->ob_item + first;
        if (list == NULL) {
            if (set_list(groups, key, items, count) < 0) {
                return NULL;
            }
        }
        for (Py_ssize_t of = 0; list != NULL && of < count; of++) {
            if (PyList_Append(list, items[of]) < 0) {
                return NULL;
            }
        }
        first += count;
    }
    if (first != PyList_GET_SIZE(values) || (counts != NULL && PyList_GET_SIZE(counts) != at)) {
        return raise_length_mismatch();
    }
    Py_RETURN_NONE;
}

static PyObject *
is_canonical(PyObject *Py_UNUSED(module), PyObject *key)
{
    return PyBool_FromLong(is_canonical_key(key));
}

static PyMethodDef functions[] = {
    {"is_canonical", is_canonical, METH_O, NULL},
    FASTCALL(add_pairs),
    FASTCALL(add_from),
    FASTCALL(append_pairs),
    FASTCALL(append_from),
    FASTCALL(part_pairs),
    FASTCALL(part_from),
    FASTCALL(deal_out),
    FASTCALL(extend_lists),
    {NULL, NULL, 0, NULL},
};

int
add_collect_functions(PyObject *module)
{
    return PyModule_AddFunctions(module, functions);
}
