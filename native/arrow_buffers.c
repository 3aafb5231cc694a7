/* See arrow_buffers.h.
 *
 * Functions that return an object return NULL without an exception if the column is not plain. A column is a tuple,
 * so its values stay alive and keep their types even if the garbage collector runs user code.
 */

#include "arrow_buffers.h"
#include "dates.h"

#define NESTING_MAX 16

/* Maximum number of bytes or list elements in an array with 32-bit offsets. */
#define OFFSET_MAX (INT32_MAX - 1)

/* pyarrow rejects larger ints in a column of floats. */
#define EXACT_INT_MAX ((int64_t)1 << 53)

/* Maximum average length of the strings in a flat column. Longer strings can be shared by many rows, and a pickle
 * stores such a string only once. */
#define AVERAGE_LENGTH_MAX 256

typedef enum {
    OF_NULLS,
    OF_BOOLS,
    OF_INTS,
    OF_FLOATS,
    OF_DATES,
    OF_NAIVE_TIMES,
    OF_UTC_TIMES,
    OF_STRINGS,
    OF_BYTES,
    OF_LISTS,
    OF_DICTS,
    OF_OTHERS,
} ColumnKind;

static const char *const TYPE_NAMES[] = {
    "null", "bool", "int64", "double", "date32", "timestamp[us]", "utc", "string", "binary", "list", "struct",
};

static PyObject *convert_column(PyObject *column, int depth);

static ColumnKind
classify_value(PyObject *value)
{
    PyTypeObject *type = Py_TYPE(value);
    return type == &PyLong_Type                        ? OF_INTS
           : type == &PyUnicode_Type                   ? OF_STRINGS
           : type == &PyFloat_Type                     ? OF_FLOATS
           : type == &PyBool_Type                      ? OF_BOOLS
           : type == &PyBytes_Type                     ? OF_BYTES
           : type == &PyList_Type                      ? OF_LISTS
           : type == &PyDict_Type                      ? OF_DICTS
           : is_utc_datetime(value)                    ? OF_UTC_TIMES
           : !is_plain_date(value)                     ? OF_OTHERS
           : classify_temporal(value) == TEMPORAL_DATE ? OF_DATES
                                                       : OF_NAIVE_TIMES;
}

static ColumnKind
classify_column(PyObject *column, int *has_nulls)
{
    ColumnKind common = OF_NULLS;
    for (Py_ssize_t at = 0; at < PyTuple_GET_SIZE(column) && common != OF_OTHERS; at++) {
        PyObject *value = PyTuple_GET_ITEM(column, at);
        if (value == Py_None) {
            *has_nulls = 1;
            continue;
        }
        ColumnKind kind = classify_value(value);
        int mixes_numbers = (kind == OF_INTS && common == OF_FLOATS) || (kind == OF_FLOATS && common == OF_INTS);
        common = common == kind || common == OF_NULLS ? kind : mixes_numbers ? OF_FLOATS : OF_OTHERS;
    }
    return common;
}

static PyObject *
new_zeroed_bytes(Py_ssize_t size)
{
    PyObject *bytes = PyBytes_FromStringAndSize(NULL, size);
    if (bytes != NULL) {
        memset(PyBytes_AS_STRING(bytes), 0, (size_t)size);
    }
    return bytes;
}

/* Return a bitmap of the values that are neither None nor ``unset``. */
static PyObject *
build_bitmap(PyObject *column, PyObject *unset)
{
    PyObject *bitmap = new_zeroed_bytes((PyTuple_GET_SIZE(column) + 7) / 8);
    for (Py_ssize_t at = 0; bitmap != NULL && at < PyTuple_GET_SIZE(column); at++) {
        PyObject *value = PyTuple_GET_ITEM(column, at);
        if (value != Py_None && value != unset) {
            ((unsigned char *)PyBytes_AS_STRING(bitmap))[at / 8] |= (unsigned char)(1 << at % 8);
        }
    }
    return bitmap;
}

/* Store a number, date or datetime, and return whether it fits. */
static int
store_fixed_width(char *to, PyObject *value, ColumnKind kind)
{
    int overflow = 0;
    if (kind == OF_DATES) {
        int32_t days = days_since_epoch(value);
        memcpy(to, &days, sizeof days);
    }
    else if (kind != OF_FLOATS) {
        int64_t number =
            kind == OF_INTS ? PyLong_AsLongLongAndOverflow(value, &overflow) : microseconds_since_epoch(value);
        memcpy(to, &number, sizeof number);
    }
    else {
        int64_t whole = PyLong_CheckExact(value) ? PyLong_AsLongLongAndOverflow(value, &overflow) : 0;
        double number = PyLong_CheckExact(value) ? (double)whole : PyFloat_AS_DOUBLE(value);
        overflow = overflow || whole < -EXACT_INT_MAX || whole > EXACT_INT_MAX;
        memcpy(to, &number, sizeof number);
    }
    return !overflow;
}

static PyObject *
build_fixed_width(PyObject *column, ColumnKind kind)
{
    Py_ssize_t width = kind == OF_DATES ? 4 : 8;
    PyObject *data = new_zeroed_bytes(PyTuple_GET_SIZE(column) * width);
    for (Py_ssize_t at = 0; data != NULL && at < PyTuple_GET_SIZE(column); at++) {
        PyObject *value = PyTuple_GET_ITEM(column, at);
        if (value != Py_None && !store_fixed_width(PyBytes_AS_STRING(data) + at * width, value, kind)) {
            Py_CLEAR(data);
        }
    }
    return data;
}

/* Return the length of a list, of bytes, or of a string in UTF-8. Return -1 if a string cannot be encoded. */
static Py_ssize_t
measure_value(PyObject *value)
{
    if (!PyUnicode_CheckExact(value)) {
        return value == Py_None ? 0 : Py_SIZE(value);
    }
    Py_ssize_t size;
    if (PyUnicode_AsUTF8AndSize(value, &size) == NULL) {
        /* pyarrow raises the error again. */
        PyErr_Clear();
        return -1;
    }
    return size;
}

/* Return the offsets of variable-length values, and store the last offset in ``*total``. */
static PyObject *
build_offsets(PyObject *column, int32_t *total)
{
    PyObject *offsets = new_zeroed_bytes((PyTuple_GET_SIZE(column) + 1) * 4);
    *total = 0;
    for (Py_ssize_t at = 0; offsets != NULL && at < PyTuple_GET_SIZE(column); at++) {
        Py_ssize_t size = measure_value(PyTuple_GET_ITEM(column, at));
        if (size < 0 || size > OFFSET_MAX - *total) {
            Py_DECREF(offsets);
            return NULL;
        }
        *total += (int32_t)size;
        memcpy(PyBytes_AS_STRING(offsets) + (at + 1) * 4, total, 4);
    }
    return offsets;
}

/* Concatenate strings or bytes. Encoding cannot fail, because build_offsets() has cached each string's UTF-8. */
static PyObject *
join_strings(PyObject *column, int32_t total)
{
    PyObject *data = PyBytes_FromStringAndSize(NULL, total);
    for (Py_ssize_t at = 0, done = 0; data != NULL && at < PyTuple_GET_SIZE(column); at++) {
        PyObject *value = PyTuple_GET_ITEM(column, at);
        if (value != Py_None) {
            int is_bytes = PyBytes_CheckExact(value);
            Py_ssize_t size = is_bytes ? PyBytes_GET_SIZE(value) : 0;
            const char *from = is_bytes ? PyBytes_AS_STRING(value) : PyUnicode_AsUTF8AndSize(value, &size);
            memcpy(PyBytes_AS_STRING(data) + done, from, (size_t)size);
            done += size;
        }
    }
    return data;
}

static PyObject *
join_lists(PyObject *column, int32_t total)
{
    PyObject *elements = PyTuple_New(total);
    Py_ssize_t done = 0;
    for (Py_ssize_t at = 0; elements != NULL && at < PyTuple_GET_SIZE(column); at++) {
        PyObject *list = PyTuple_GET_ITEM(column, at);
        for (Py_ssize_t of = 0; list != Py_None && of < PyList_GET_SIZE(list) && done < total; of++) {
            PyTuple_SET_ITEM(elements, done++, Py_NewRef(PyList_GET_ITEM(list, of)));
        }
    }
    /* A list can shrink while the tuple is allocated. */
    if (done < total) {
        Py_CLEAR(elements);
    }
    return elements;
}

/* Return a list of all keys of a column of dicts, in order of first appearance. */
static PyObject *
list_fields(PyObject *column)
{
    PyObject *seen = PyDict_New();
    for (Py_ssize_t at = 0; seen != NULL && at < PyTuple_GET_SIZE(column); at++) {
        PyObject *key;
        Py_ssize_t position = 0;
        while (seen != NULL && PyDict_Next(PyTuple_GET_ITEM(column, at), &position, &key, NULL)) {
            if (!PyUnicode_CheckExact(key) || measure_value(key) < 0 || PyDict_SetItem(seen, key, Py_None) < 0) {
                Py_CLEAR(seen);
            }
        }
    }
    PyObject *names = seen == NULL ? NULL : PyDict_Keys(seen);
    Py_XDECREF(seen);
    return names;
}

static PyObject *
select_field(PyObject *column, PyObject *name)
{
    PyObject *field = PyTuple_New(PyTuple_GET_SIZE(column));
    for (Py_ssize_t at = 0; field != NULL && at < PyTuple_GET_SIZE(column); at++) {
        PyObject *value = PyDict_GetItemWithError(PyTuple_GET_ITEM(column, at), name);
        PyTuple_SET_ITEM(field, at, Py_NewRef(value == NULL ? Py_None : value));
        if (value == NULL && PyErr_Occurred()) {
            Py_CLEAR(field);
        }
    }
    return field;
}

/* The add_* functions return whether they succeeded. This one steals ``buffer``, which can be NULL. */
static int
add_buffer(PyObject *buffers, PyObject *buffer)
{
    int is_added = buffer != NULL && PyList_Append(buffers, buffer) == 0;
    Py_XDECREF(buffer);
    return is_added;
}

/* Convert a nested column. This steals ``column``, which can be NULL. */
static int
add_child(PyObject *children, PyObject *name, PyObject *column, int depth)
{
    PyObject *child = column == NULL ? NULL : convert_column(column, depth + 1);
    int is_added = child != NULL && PyDict_SetItem(children, name, child) == 0;
    Py_XDECREF(child);
    Py_XDECREF(column);
    return is_added;
}

static int
add_fields(PyObject *children, PyObject *column, int depth)
{
    PyObject *names = list_fields(column);
    int is_added = names != NULL && PyList_GET_SIZE(names) > 0;
    for (Py_ssize_t at = 0; is_added && at < PyList_GET_SIZE(names); at++) {
        PyObject *name = PyList_GET_ITEM(names, at);
        is_added = add_child(children, name, select_field(column, name), depth);
    }
    Py_XDECREF(names);
    return is_added;
}

static int
add_values(PyObject *buffers, PyObject *children, PyObject *column, ColumnKind kind, int depth)
{
    int32_t total;
    switch (kind) {
    case OF_NULLS:
        return 1;
    case OF_BOOLS:
        return add_buffer(buffers, build_bitmap(column, Py_False));
    case OF_STRINGS:
    case OF_BYTES:
        return add_buffer(buffers, build_offsets(column, &total)) && add_buffer(buffers, join_strings(column, total));
    case OF_LISTS:
        return add_buffer(buffers, build_offsets(column, &total)) &&
               add_child(children, Py_None, join_lists(column, total), depth);
    case OF_DICTS:
        return add_fields(children, column, depth);
    default:
        return add_buffer(buffers, build_fixed_width(column, kind));
    }
}

static PyObject *
build_layout(PyObject *column, ColumnKind kind, int has_nulls, int depth)
{
    int needs_bitmap = has_nulls && kind != OF_NULLS;
    PyObject *buffers = PyList_New(0), *children = buffers == NULL ? NULL : PyDict_New(), *layout = NULL;
    if (children != NULL && add_buffer(buffers, needs_bitmap ? build_bitmap(column, Py_None) : Py_NewRef(Py_None)) &&
        add_values(buffers, children, column, kind, depth)) {
        layout = Py_BuildValue("snOO", TYPE_NAMES[kind], PyTuple_GET_SIZE(column), buffers, children);
    }
    Py_XDECREF(buffers);
    Py_XDECREF(children);
    return layout;
}

static PyObject *
convert_column(PyObject *column, int depth)
{
    int has_nulls = 0;
    ColumnKind kind = classify_column(column, &has_nulls);
    /* The values that pyarrow stores for a null struct's fields affect the array's size, and so the row groups. */
    if (kind == OF_OTHERS || depth > NESTING_MAX || (kind == OF_DICTS && has_nulls)) {
        return NULL;
    }
    return build_layout(column, kind, has_nulls, depth);
}

static PyObject *
to_arrow_buffers(PyObject *Py_UNUSED(module), PyObject *values)
{
    if (!PyTuple_CheckExact(values) && !PyList_CheckExact(values)) {
        Py_RETURN_NONE;
    }
    PyObject *column = PySequence_Tuple(values);
    PyObject *layout = column == NULL ? NULL : convert_column(column, 0);
    Py_XDECREF(column);
    return layout == NULL && !PyErr_Occurred() ? Py_NewRef(Py_None) : layout;
}

/* Return the cells at one position of a tuple of rows. A row that is too short has None there. */
static PyObject *
select_position(PyObject *rows, Py_ssize_t position)
{
    PyObject *column = PyTuple_New(PyTuple_GET_SIZE(rows));
    for (Py_ssize_t at = 0; column != NULL && at < PyTuple_GET_SIZE(rows); at++) {
        PyObject *row = PyTuple_GET_ITEM(rows, at);
        if (!PyList_CheckExact(row)) {
            Py_DECREF(column);
            return NULL;
        }
        PyObject *cell = position < PyList_GET_SIZE(row) ? PyList_GET_ITEM(row, position) : Py_None;
        PyTuple_SET_ITEM(column, at, Py_NewRef(cell));
    }
    return column;
}

/* Return whether a column's layout is compact, and lets the original cells be restored. */
static int
is_flat(PyObject *column, ColumnKind kind)
{
    if (kind == OF_LISTS || kind == OF_DICTS || kind == OF_OTHERS) {
        return 0;
    }
    Py_ssize_t count = PyTuple_GET_SIZE(column), nulls = 0, ints = 0;
    int64_t length = 0;
    for (Py_ssize_t at = 0; at < count; at++) {
        PyObject *value = PyTuple_GET_ITEM(column, at);
        nulls += value == Py_None;
        ints += PyLong_CheckExact(value);
        length += PyUnicode_CheckExact(value) ? PyUnicode_GET_LENGTH(value)
                  : PyBytes_CheckExact(value) ? PyBytes_GET_SIZE(value)
                                              : 0;
    }
    int mixes_numbers = kind == OF_FLOATS && ints > 0;
    return !mixes_numbers && nulls <= count / 2 && length / count <= AVERAGE_LENGTH_MAX;
}

/* Return a flat column's layout, or a list of any other column's cells. */
static PyObject *
pack_column(PyObject *column)
{
    int has_nulls = 0;
    ColumnKind kind = classify_column(column, &has_nulls);
    PyObject *layout = is_flat(column, kind) ? build_layout(column, kind, has_nulls, 0) : NULL;
    return layout != NULL || PyErr_Occurred() ? layout : PySequence_List(column);
}

static PyObject *
to_flat_columns(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 2, 2) || !are_lists(args, 1)) {
        return NULL;
    }
    Py_ssize_t width = PyLong_AsSsize_t(args[1]);
    PyObject *rows = PyErr_Occurred() ? NULL : PyList_AsTuple(args[0]);
    PyObject *columns = rows == NULL || PyTuple_GET_SIZE(rows) == 0 ? NULL : PyList_New(0);
    for (Py_ssize_t position = 0; columns != NULL && position < width; position++) {
        PyObject *column = select_position(rows, position);
        if (!add_buffer(columns, column == NULL ? NULL : pack_column(column))) {
            Py_CLEAR(columns);
        }
        Py_XDECREF(column);
    }
    Py_XDECREF(rows);
    return columns == NULL && !PyErr_Occurred() ? Py_NewRef(Py_None) : columns;
}

static PyMethodDef functions[] = {
    FASTCALL(to_flat_columns),
    {"to_arrow_buffers", to_arrow_buffers, METH_O, NULL},
    {NULL, NULL, 0, NULL},
};

int
add_arrow_buffers(PyObject *module)
{
    return PyModule_AddFunctions(module, functions);
}
