/* See joins.h. */

#include "joins.h"
#include "keys.h"

/* Maximum number of values and of results for which join_group() builds a list. */
#define GROUP_SIZE_MAX 4096

#define SETTING(index) PyTuple_GET_ITEM(settings, index)

/* Return a list of one item, whose reference is stolen. If the item is NULL, return NULL. */
static inline PyObject *
list_of(PyObject *item)
{
    PyObject *list = item == NULL ? NULL : PyList_New(1);
    if (list == NULL) {
        Py_XDECREF(item);
        return NULL;
    }
    PyList_SET_ITEM(list, 0, item);
    return list;
}

/* Append an item, whose reference is stolen. Return -1 on failure, or if the item is NULL. */
static inline int
append_new(PyObject *list, PyObject *item)
{
    int failed = item == NULL ? -1 : PyList_Append(list, item);
    Py_XDECREF(item);
    return failed;
}

/* Return ``function`` bound to ``settings``. ``types`` has a letter for each setting: (t)uple, (d)ict, (l)ist, (i)nt,
 * (b)ool, or O for any object. */
static PyObject *
bind_settings(PyMethodDef *function, PyObject *settings, const char *types)
{
    Py_ssize_t count = (Py_ssize_t)strlen(types);
    if (!has_arguments(PyTuple_GET_SIZE(settings), count, count)) {
        return NULL;
    }
    for (Py_ssize_t at = 0; at < count; at++) {
        PyObject *value = SETTING(at);
        char type = types[at];
        if ((type == 't' && !PyTuple_Check(value)) || (type == 'd' && !PyDict_Check(value)) ||
            (type == 'l' && !PyList_Check(value)) || (type == 'i' && !PyLong_Check(value)) ||
            (type == 'b' && !PyBool_Check(value))) {
            return PyErr_Format(PyExc_TypeError, "argument %zd has the wrong type", at + 1);
        }
    }
    return PyCFunction_New(function, settings);
}

/* Return a column of an exact dict, tuple or list. Return NULL without an exception if Python code must find it. */
static inline PyObject *
read_column(PyObject *item, PyObject *name)
{
    if (PyUnicode_CheckExact(name) && PyDict_CheckExact(item)) {
        return Py_XNewRef(PyDict_GetItemWithError(item, name));
    }
    if (!PyLong_CheckExact(name) || !(PyTuple_CheckExact(item) || PyList_CheckExact(item))) {
        return NULL;
    }
    int overflow;
    long index = PyLong_AsLongAndOverflow(name, &overflow);
    Py_ssize_t size = PySequence_Fast_GET_SIZE(item);
    if (overflow || index < -size || index >= size) {
        return NULL;
    }
    return Py_NewRef(PySequence_Fast_GET_ITEM(item, index < 0 ? index + size : index));
}

/* Like read_column(), but return a tuple of several columns. */
static PyObject *
read_columns(PyObject *item, PyObject *names)
{
    PyObject *cells = PyTuple_New(PyTuple_GET_SIZE(names));
    for (Py_ssize_t at = 0; cells != NULL && at < PyTuple_GET_SIZE(names); at++) {
        PyObject *cell = read_column(item, PyTuple_GET_ITEM(names, at));
        if (cell == NULL) {
            Py_DECREF(cells);
            return NULL;
        }
        PyTuple_SET_ITEM(cells, at, cell);
    }
    return cells;
}

/* Return an item's key. ``get_key`` is called unless ``names`` is None, or names columns that are easy to read. */
static inline PyObject *
read_key(PyObject *item, PyObject *names, PyObject *get_key)
{
    if (names == Py_None) {
        return Py_NewRef(item);
    }
    PyObject *key = PyTuple_CheckExact(names) ? read_columns(item, names) : read_column(item, names);
    if (key != NULL || PyErr_Occurred()) {
        return key;
    }
    return PyObject_CallOneArg(get_key, item);
}

/* Return a value whose type is in the set ``flat``, or a copy of a tuple of such values. Otherwise return NULL, with an
 * exception set only on failure. */
static PyObject *
copy_flat(PyObject *value, PyObject *flat)
{
    if (!PyTuple_CheckExact(value)) {
        return PySet_Contains(flat, (PyObject *)Py_TYPE(value)) > 0 ? Py_NewRef(value) : NULL;
    }
    PyObject *copy = PyTuple_New(PyTuple_GET_SIZE(value));
    for (Py_ssize_t at = 0; copy != NULL && at < PyTuple_GET_SIZE(value); at++) {
        PyObject *cell = PyTuple_GET_ITEM(value, at);
        if (!PyLong_CheckExact(cell) && PySet_Contains(flat, (PyObject *)Py_TYPE(cell)) <= 0) {
            Py_DECREF(copy);
            return NULL;
        }
        PyTuple_SET_ITEM(copy, at, Py_NewRef(cell));
    }
    return copy;
}

static PyObject *
pair_with_converted_key(PyObject *settings, PyObject *item)
{
    enum { KEY, GET_KEY, FLAT, CONVERT };
    PyObject *key = read_key(item, SETTING(KEY), SETTING(GET_KEY));
    if (key == NULL) {
        return NULL;
    }
    PyObject *converted = copy_flat(key, SETTING(FLAT));
    if (converted == NULL && !PyErr_Occurred()) {
        converted = PyObject_CallOneArg(SETTING(CONVERT), key);
    }
    Py_DECREF(key);
    if (converted == NULL) {
        return NULL;
    }
    PyObject *pair = PyTuple_Pack(2, converted, item);
    Py_DECREF(converted);
    return pair;
}

static inline int
consists_of_ints(PyObject *key)
{
    if (!PyTuple_CheckExact(key)) {
        return PyLong_CheckExact(key);
    }
    int passes = 1;
    for (Py_ssize_t at = 0; passes && at < PyTuple_GET_SIZE(key); at++) {
        passes = PyLong_CheckExact(PyTuple_GET_ITEM(key, at));
    }
    return passes;
}

/* Return whether the only recorded key has the same traits as this one (util/key_kinds.py). After any other key, the
 * list has to grow, because its length triggers the check. */
static inline int
is_redundant(PyObject *seen, PyObject *key)
{
    PyObject *only = PyList_GET_SIZE(seen) == 1 ? PyList_GET_ITEM(seen, 0) : NULL;
    return only != NULL && Py_IS_TYPE(only, Py_TYPE(key)) && consists_of_ints(key) && consists_of_ints(only);
}

static PyObject *
join_key(PyObject *settings, PyObject *item)
{
    enum { KEY, GET_KEY, CHECK, SEEN, OMITS_INTS };
    PyObject *key = read_key(item, SETTING(KEY), SETTING(GET_KEY));
    if (key == NULL || key == Py_None) {
        return key;
    }
    PyObject *seen = SETTING(SEEN);
    int is_recorded = PyList_Check(seen) && !(SETTING(OMITS_INTS) == Py_True && is_redundant(seen, key));
    if (is_recorded && PyList_Append(seen, key) < 0) {
        Py_DECREF(key);
        return NULL;
    }
    if (is_canonical_key(key)) {
        return key;
    }
    PyObject *checked = PyObject_CallOneArg(SETTING(CHECK), key);
    Py_DECREF(key);
    return checked;
}

/* Call a key function. A result of make_join_key() is called directly, which is faster. */
static inline PyObject *
call_key_function(PyObject *function, PyObject *item)
{
    if (PyCFunction_CheckExact(function) && PyCFunction_GET_FUNCTION(function) == join_key) {
        return join_key(PyCFunction_GET_SELF(function), item);
    }
    return PyObject_CallOneArg(function, item);
}

static PyObject *
pair_with_key(PyObject *settings, PyObject *item)
{
    enum { GET_KEY, NEEDS_ITEM, KEEPS_UNMATCHED };
    PyObject *results, *key = call_key_function(SETTING(GET_KEY), item);
    if (key == NULL) {
        return NULL;
    }
    if (key == Py_None && SETTING(KEEPS_UNMATCHED) == Py_False) {
        results = PyList_New(0);
    }
    else {
        results = list_of(PyTuple_Pack(2, key, SETTING(NEEDS_ITEM) == Py_True ? item : Py_None));
    }
    Py_DECREF(key);
    return results;
}

/* Return a plain key's byte in a Bloom filter, and store the key's two bits in ``*bits``. */
static inline unsigned char *
locate_in_filter(PyObject *filter, PyObject *key, int *bits)
{
    uint64_t hash = (uint64_t)PyObject_Hash(key) * 0x9e3779b97f4a7c15u;
    *bits = 1 << (hash >> 29 & 7) | 1 << (hash >> 26 & 7);
    return (unsigned char *)PyBytes_AS_STRING(filter) + ((hash >> 32) * (uint32_t)PyBytes_GET_SIZE(filter) >> 32);
}

static PyObject *
build_key_filter(PyObject *Py_UNUSED(module), PyObject *table)
{
    PyObject *key, *filter = is_dict(table) ? PyBytes_FromStringAndSize(NULL, PyDict_GET_SIZE(table) + 2) : NULL;
    if (filter == NULL) {
        return NULL;
    }
    memset(PyBytes_AS_STRING(filter), 0, (size_t)PyBytes_GET_SIZE(filter));
    for (Py_ssize_t position = 0; PyDict_Next(table, &position, &key, NULL);) {
        if (!is_plain_key(key)) {
            Py_DECREF(filter);
            Py_RETURN_NONE;
        }
        int bits;
        unsigned char *byte = locate_in_filter(filter, key, &bits);
        *byte |= (unsigned char)bits;
    }
    return filter;
}

static PyObject *
filter_by_match(PyObject *settings, PyObject *item)
{
    enum { GET_KEY, TABLE, KEEPS_MATCHES, FILTER };
    PyObject *key = call_key_function(SETTING(GET_KEY), item);
    if (key == NULL) {
        return NULL;
    }
    int found = 1;
    if (PyBytes_CheckExact(SETTING(FILTER)) && is_plain_key(key)) {
        int bits;
        unsigned char byte = *locate_in_filter(SETTING(FILTER), key, &bits);
        found = (byte & bits) == bits;
    }
    if (found) {
        found = PyDict_Contains(SETTING(TABLE), key);
    }
    Py_DECREF(key);
    if (found < 0) {
        return NULL;
    }
    return found == (SETTING(KEEPS_MATCHES) == Py_True) ? list_of(Py_NewRef(item)) : PyList_New(0);
}

enum { PROBE_GET_KEY, PROBE_FIRST, PROBE_LATER, PROBE_IS_LEFT, PROBE_KEEPS_UNMATCHED, PROBE_EXTRA };

static inline PyObject *
make_joined_pair(PyObject *settings, PyObject *item, PyObject *match)
{
    int is_left = SETTING(PROBE_IS_LEFT) == Py_True;
    PyObject *left = is_left ? item : match;
    PyObject *right = is_left ? match : item;
    if (PyTuple_GET_SIZE(SETTING(PROBE_EXTRA)) == 0) {
        return PyTuple_Pack(2, left, right);
    }
    return PyTuple_Pack(3, left, right, PyTuple_GET_ITEM(SETTING(PROBE_EXTRA), 0));
}

/* Return the pairs of an item with its first match, and with each match in the list ``later``. */
static PyObject *
pair_with_matches(PyObject *settings, PyObject *item, PyObject *first, PyObject *later)
{
    /* Copying the list loads all matches into the CPU cache in one tight loop. */
    PyObject *results = PyList_GetSlice(later, 0, PY_SSIZE_T_MAX);
    if (results == NULL || PyList_Insert(results, 0, first) < 0) {
        Py_XDECREF(results);
        return NULL;
    }
    for (Py_ssize_t at = 0; at < PyList_GET_SIZE(results); at++) {
        PyObject *match = PyList_GET_ITEM(results, at);
        /* The next step is likely to read the match's value. */
        if (PyTuple_CheckExact(match) && PyTuple_GET_SIZE(match) > 1) {
            PREFETCH(PyTuple_GET_ITEM(match, 1));
        }
        PyObject *pair = make_joined_pair(settings, item, match);
        if (pair == NULL || PyList_SetItem(results, at, pair) < 0) {
            Py_DECREF(results);
            return NULL;
        }
    }
    return results;
}

static PyObject *
probe(PyObject *settings, PyObject *item)
{
    PyObject *results, *later = NULL, *key = call_key_function(SETTING(PROBE_GET_KEY), item);
    if (key == NULL) {
        return NULL;
    }
    PyObject *first = Py_XNewRef(PyDict_GetItemWithError(SETTING(PROBE_FIRST), key));
    if (first != NULL && PyDict_GET_SIZE(SETTING(PROBE_LATER))) {
        later = Py_XNewRef(PyDict_GetItemWithError(SETTING(PROBE_LATER), key));
    }
    if (PyErr_Occurred()) {
        results = NULL;
    }
    else if (later != NULL) {
        results = pair_with_matches(settings, item, first, later);
    }
    else if (first != NULL || SETTING(PROBE_KEEPS_UNMATCHED) == Py_True) {
        results = list_of(make_joined_pair(settings, item, first == NULL ? Py_None : first));
    }
    else {
        results = PyList_New(0);
    }
    Py_DECREF(key);
    Py_XDECREF(first);
    Py_XDECREF(later);
    return results;
}

/* Add an item to a join table. Return -1 with an exception set on failure. */
static int
index_item(PyObject *first, PyObject *later, PyObject *key, PyObject *item)
{
    PyObject *others = PyDict_GET_SIZE(later) ? PyDict_GetItemWithError(later, key) : NULL;
    if (others != NULL) {
        return PyList_Append(others, item);
    }
    Py_ssize_t size = PyDict_GET_SIZE(first);
    if (PyErr_Occurred() || PyDict_SetDefault(first, key, item) == NULL) {
        return -1;
    }
    if (PyDict_GET_SIZE(first) > size) {
        return 0;
    }
    others = list_of(Py_NewRef(item));
    int failed = others == NULL ? -1 : PyDict_SetItem(later, key, others);
    Py_XDECREF(others);
    return failed;
}

static PyObject *
index_items(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 4, 4) || !is_dict(args[0]) || !is_dict(args[1]) || !are_lists(args + 2, 2)) {
        return NULL;
    }
    PyObject *keys = args[2], *items = args[3];
    for (Py_ssize_t at = 0; at < PyList_GET_SIZE(keys) && at < PyList_GET_SIZE(items); at++) {
        PyObject *key = Py_NewRef(PyList_GET_ITEM(keys, at));
        PyObject *item = Py_NewRef(PyList_GET_ITEM(items, at));
        int failed = index_item(args[0], args[1], key, item);
        Py_DECREF(key);
        Py_DECREF(item);
        if (failed || yield_periodically(at + 1) < 0) {
            return NULL;
        }
    }
    return PyList_GET_SIZE(keys) == PyList_GET_SIZE(items) ? Py_NewRef(Py_None) : raise_length_mismatch();
}

static PyObject *
route(PyObject *settings, PyObject *pair)
{
    enum { TAG, CELLS, FALLBACK };
    if (!PyTuple_CheckExact(pair) || PyTuple_GET_SIZE(pair) != 2) {
        return PyObject_CallOneArg(SETTING(FALLBACK), pair);
    }
    PyObject *cells = PyDict_GetItemWithError(SETTING(CELLS), PyTuple_GET_ITEM(pair, 0)), *key;
    if (cells == NULL) {
        key = PyErr_Occurred() ? NULL : Py_NewRef(PyTuple_GET_ITEM(pair, 0));
    }
    else if (PyIter_Check(cells)) {
        Py_INCREF(cells);
        key = PyIter_Next(cells);
        Py_DECREF(cells);
    }
    else {
        return PyObject_CallOneArg(SETTING(FALLBACK), pair);
    }
    if (key == NULL) {
        return PyErr_Occurred() ? NULL : PyErr_Format(PyExc_ValueError, "the iterator of cells is exhausted");
    }
    PyObject *value = PyTuple_Pack(3, SETTING(TAG), PyTuple_GET_ITEM(pair, 1), Py_False);
    PyObject *routed = value == NULL ? NULL : PyTuple_Pack(2, key, value);
    Py_DECREF(key);
    Py_XDECREF(value);
    return list_of(routed);
}

/* Return the number of leading right-side values in a tuple, or -1 unless all values are (tag, item, False). */
static Py_ssize_t
count_right_values(PyObject *values)
{
    Py_ssize_t rights = 0;
    for (Py_ssize_t at = 0; at < PyTuple_GET_SIZE(values); at++) {
        PyObject *value = PyTuple_GET_ITEM(values, at);
        if (!PyTuple_CheckExact(value) || PyTuple_GET_SIZE(value) != 3 ||
            !PyLong_CheckExact(PyTuple_GET_ITEM(value, 0)) || PyTuple_GET_ITEM(value, 2) != Py_False) {
            return -1;
        }
        rights += rights == at && PyObject_Not(PyTuple_GET_ITEM(value, 0));
    }
    return rights;
}

/* Return a list of the items of values[start:end], or [None] if the range is empty. ``unpack`` decodes the items that
 * are bytes, unless it is None. */
static PyObject *
unpack_side(PyObject *values, Py_ssize_t start, Py_ssize_t end, PyObject *unpack)
{
    PyObject *items = start == end ? list_of(Py_NewRef(Py_None)) : PyList_New(0);
    for (Py_ssize_t at = start; items != NULL && at < end; at++) {
        PyObject *item = PyTuple_GET_ITEM(PyTuple_GET_ITEM(values, at), 1);
        int is_packed = unpack != Py_None && PyBytes_CheckExact(item);
        if (append_new(items, is_packed ? PyObject_CallOneArg(unpack, item) : Py_NewRef(item)) < 0) {
            Py_CLEAR(items);
        }
    }
    return items;
}

static PyObject *
list_all_pairs(PyObject *lefts, PyObject *rights)
{
    PyObject *pairs = PyList_New(0);
    for (Py_ssize_t left = 0; left < PyList_GET_SIZE(lefts); left++) {
        for (Py_ssize_t right = 0; pairs != NULL && right < PyList_GET_SIZE(rights); right++) {
            if (append_new(pairs, PyTuple_Pack(2, PyList_GET_ITEM(lefts, left), PyList_GET_ITEM(rights, right))) < 0) {
                Py_CLEAR(pairs);
            }
        }
    }
    return pairs;
}

enum { GROUP_KEEPS_LEFT, GROUP_KEEPS_RIGHT, GROUP_IS_FILTER, GROUP_UNPACK_LEFT, GROUP_UNPACK_RIGHT };

/* Join a tuple of tagged values. Return None if the Python code must join them. */
static PyObject *
join_values(PyObject *settings, PyObject *values)
{
    Py_ssize_t count = PyTuple_GET_SIZE(values), rights = count_right_values(values), lefts = count - rights;
    if (count == 0 || rights < 0 || lefts * rights > GROUP_SIZE_MAX) {
        Py_RETURN_NONE;
    }
    int is_filter = SETTING(GROUP_IS_FILTER) == Py_True;
    int keeps_left = SETTING(GROUP_KEEPS_LEFT) == Py_True;
    int keeps_right = SETTING(GROUP_KEEPS_RIGHT) == Py_True;
    int is_anti = is_filter && keeps_left;
    if ((lefts == 0 && !keeps_right) || (rights == 0 && !keeps_left) || (rights > 0 && is_anti)) {
        return PyList_New(0);
    }
    PyObject *left_items = unpack_side(values, rights, count, SETTING(GROUP_UNPACK_LEFT));
    if (left_items == NULL || is_filter) {
        return left_items;
    }
    PyObject *right_items = unpack_side(values, 0, rights, SETTING(GROUP_UNPACK_RIGHT));
    PyObject *pairs = right_items == NULL ? NULL : list_all_pairs(left_items, right_items);
    Py_DECREF(left_items);
    Py_XDECREF(right_items);
    return pairs;
}

static PyObject *
join_group(PyObject *settings, PyObject *values)
{
    if (!PyList_CheckExact(values) || PyList_GET_SIZE(values) > GROUP_SIZE_MAX) {
        Py_RETURN_NONE;
    }
    /* Unlike the list, a tuple cannot change while an item is decoded. */
    PyObject *frozen = PyList_AsTuple(values);
    PyObject *results = frozen == NULL ? NULL : join_values(settings, frozen);
    Py_XDECREF(frozen);
    return results;
}

enum { MERGE_SHARED, MERGE_RENAME, MERGE_FALLBACK };

/* The add_* functions return 1 on success, 0 if the Python code must merge the rows, and -1 on failure. This one adds
 * a right cell whose name the left row also has. */
static int
add_renamed_cell(PyObject *settings, PyObject *row, PyObject *right, PyObject *name, PyObject *cell)
{
    PyObject *renamed = PyObject_CallOneArg(SETTING(MERGE_RENAME), name);
    int is_taken = renamed == NULL ? -1 : PyDict_Contains(right, renamed);
    Py_ssize_t size = PyDict_GET_SIZE(row);
    int failed = is_taken < 0 || (!is_taken && PyDict_SetDefault(row, renamed, cell) == NULL);
    Py_XDECREF(renamed);
    return failed ? -1 : PyDict_GET_SIZE(row) > size;
}

/* Add the right row's cells to ``row``, which is a copy of the left row. */
static int
add_right_cells(PyObject *settings, PyObject *row, PyObject *right)
{
    Py_ssize_t position = 0, shared = 0;
    PyObject *name, *cell;
    int status = 1;
    while (status > 0 && PyDict_Next(right, &position, &name, &cell)) {
        if (!PyUnicode_CheckExact(name)) {
            return 0;
        }
        /* Comparing a name with a key of another type can run user code. */
        Py_INCREF(name);
        Py_INCREF(cell);
        Py_ssize_t size = PyDict_GET_SIZE(row);
        if (PyDict_SetDefault(row, name, cell) == NULL) {
            status = -1;
        }
        else if (PyDict_GET_SIZE(row) == size) {
            int is_shared = PySequence_Contains(SETTING(MERGE_SHARED), name);
            shared += is_shared;
            status = is_shared ? is_shared : add_renamed_cell(settings, row, right, name, cell);
        }
        Py_DECREF(name);
        Py_DECREF(cell);
    }
    /* A key column that was not found in both rows can have another spelling. */
    return status > 0 ? shared == PyTuple_GET_SIZE(SETTING(MERGE_SHARED)) : status;
}

/* Return whether a pair's side is a dict that needs no cells from its blank row (side_columns.py). */
static inline int
is_filled(PyObject *row, PyObject *blank)
{
    return PyDict_CheckExact(row) &&
           (blank == NULL || (PyDict_CheckExact(blank) && PyDict_GET_SIZE(row) >= PyDict_GET_SIZE(blank)));
}

static PyObject *
merge_pair(PyObject *settings, PyObject *pair)
{
    Py_ssize_t size = PyTuple_CheckExact(pair) ? PyTuple_GET_SIZE(pair) : 0;
    PyObject *blanks = size == 3 ? PyTuple_GET_ITEM(pair, 2) : NULL;
    int has_blanks = blanks != NULL && PyTuple_CheckExact(blanks) && PyTuple_GET_SIZE(blanks) == 2;
    if (size != 2 && !has_blanks) {
        return PyObject_CallOneArg(SETTING(MERGE_FALLBACK), pair);
    }
    PyObject *left = PyTuple_GET_ITEM(pair, 0), *left_blank = has_blanks ? PyTuple_GET_ITEM(blanks, 0) : NULL;
    PyObject *right = PyTuple_GET_ITEM(pair, 1), *right_blank = has_blanks ? PyTuple_GET_ITEM(blanks, 1) : NULL;
    if (has_blanks && right == Py_None) {
        right = right_blank;
    }
    if (!is_filled(left, left_blank) || !is_filled(right, right_blank)) {
        return PyObject_CallOneArg(SETTING(MERGE_FALLBACK), pair);
    }
    PyObject *row = PyDict_Copy(left);
    int status = row == NULL ? -1 : add_right_cells(settings, row, right);
    if (status > 0) {
        return row;
    }
    Py_XDECREF(row);
    return status < 0 ? NULL : PyObject_CallOneArg(SETTING(MERGE_FALLBACK), pair);
}

/* Define a module function that binds ``function`` to its arguments. See bind_settings() for ``types``. */
#define DEFINE_FACTORY(name, function, types)                                \
    static PyObject *name(PyObject *Py_UNUSED(module), PyObject *settings)   \
    {                                                                        \
        static PyMethodDef definition = {#function, function, METH_O, NULL}; \
        return bind_settings(&definition, settings, types);                  \
    }

DEFINE_FACTORY(make_keyer, pair_with_converted_key, "OOOO")
DEFINE_FACTORY(make_join_key, join_key, "OOOOb")
DEFINE_FACTORY(make_join_pairs, pair_with_key, "Obb")
DEFINE_FACTORY(make_join_filter, filter_by_match, "OdbO")
DEFINE_FACTORY(make_join_probe, probe, "Oddbbt")
DEFINE_FACTORY(make_join_router, route, "idO")
DEFINE_FACTORY(make_group_joiner, join_group, "bbbOO")
DEFINE_FACTORY(make_row_merger, merge_pair, "tOO")

static PyMethodDef functions[] = {
    {"make_keyer", make_keyer, METH_VARARGS, NULL},
    {"make_join_key", make_join_key, METH_VARARGS, NULL},
    {"make_join_pairs", make_join_pairs, METH_VARARGS, NULL},
    {"make_join_filter", make_join_filter, METH_VARARGS, NULL},
    {"make_join_probe", make_join_probe, METH_VARARGS, NULL},
    {"make_join_router", make_join_router, METH_VARARGS, NULL},
    {"make_group_joiner", make_group_joiner, METH_VARARGS, NULL},
    {"make_row_merger", make_row_merger, METH_VARARGS, NULL},
    {"build_key_filter", build_key_filter, METH_O, NULL},
    FASTCALL(index_items),
    {NULL, NULL, 0, NULL},
};

int
add_join_functions(PyObject *module)
{
    return PyModule_AddFunctions(module, functions);
}
