/* See lazy_rows.h. */

#include "lazy_rows.h"

/* Instance layout of both LazyRows and RowIterator. Each column is a (name, values) tuple. */
typedef struct {
    PyObject_HEAD
    PyObject *columns, *template;
    Py_ssize_t start, end;
    /* The remaining fields are used only by RowIterator. */
    Py_ssize_t last;                    /* index of the most recent row, or -1 */
    PyObject *narrow, *narrow_template; /* subset of columns to yield, or NULL for all */
    PyObject *keys, *table;             /* key columns and dict by which rows are filtered, or NULL */
    int keeps_matches;
} Rows;

static PyTypeObject *iterator_type;

#define NAME(column) PyTuple_GET_ITEM(column, 0)
#define VALUES(column) PyTuple_GET_ITEM(column, 1)

/* Return a column's value in row ``number``, or NULL with an exception set. The caller must have checked that the
 * values are a sequence. */
static inline PyObject *
cell_at(PyObject *column, Py_ssize_t number)
{
    return Py_TYPE(VALUES(column))->tp_as_sequence->sq_item(VALUES(column), number);
}

/* Create a template dict (rows.h) whose keys are the column names. Return NULL with an exception set on failure. */
static PyObject *
new_template(PyObject *columns)
{
    PyObject *template = PyDict_New();
    for (Py_ssize_t at = 0; template != NULL && at < PyTuple_GET_SIZE(columns); at++) {
        PyObject *column = PyTuple_GET_ITEM(columns, at);
        if (!PyTuple_Check(column) || PyTuple_GET_SIZE(column) != 2 || !PySequence_Check(VALUES(column))) {
            PyErr_SetString(PyExc_TypeError, "expected a name and a sequence");
            Py_CLEAR(template);
        }
        else if (PyDict_SetItem(template, NAME(column), Py_None) < 0) {
            Py_CLEAR(template);
        }
    }
    return template;
}

static PyObject *
row_at(PyObject *columns, PyObject *template, Py_ssize_t number)
{
    PyObject *row = PyDict_Copy(template);
    for (Py_ssize_t at = 0; row != NULL && at < PyTuple_GET_SIZE(columns); at++) {
        PyObject *column = PyTuple_GET_ITEM(columns, at), *value = cell_at(column, number);
        if (value == NULL || PyDict_SetItem(row, NAME(column), value) < 0) {
            Py_CLEAR(row);
        }
        Py_XDECREF(value);
    }
    return row;
}

static PyObject *
new_rows(PyTypeObject *type, PyObject *columns, PyObject *template, Py_ssize_t start, Py_ssize_t end)
{
    Rows *rows = (Rows *)type->tp_alloc(type, 0);
    if (rows != NULL) {
        rows->columns = Py_NewRef(columns);
        rows->template = Py_NewRef(template);
        rows->start = start;
        rows->end = end;
        rows->last = -1;
    }
    return (PyObject *)rows;
}

static PyObject *
rows_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(keywords))
{
    PyObject *columns, *template;
    Py_ssize_t count;
    if (!PyArg_ParseTuple(args, "O!n", &PyTuple_Type, &columns, &count) || (template = new_template(columns)) == NULL) {
        return NULL;
    }
    PyObject *rows = new_rows(type, columns, template, 0, Py_MAX(0, count));
    Py_DECREF(template);
    return rows;
}

static void
rows_dealloc(Rows *self)
{
    PyTypeObject *type = Py_TYPE(self);
    PyObject *held[] = {self->columns, self->template, self->narrow, self->narrow_template, self->keys, self->table};
    for (size_t at = 0; at < Py_ARRAY_LENGTH(held); at++) {
        Py_XDECREF(held[at]);
    }
    type->tp_free(self);
    Py_DECREF(type);
}

static Py_ssize_t
rows_length(Rows *self)
{
    return self->end - self->start;
}

static PyObject *
rows_at(Rows *self, PyObject *index)
{
    Py_ssize_t length = rows_length(self), start, end, step;
    if (PySlice_Check(index)) {
        if (PySlice_Unpack(index, &start, &end, &step) < 0) {
            return NULL;
        }
        if (step != 1) {
            return PyErr_Format(PyExc_ValueError, "a slice of rows has no step");
        }
        length = PySlice_AdjustIndices(length, &start, &end, step);
        start += self->start;
        return new_rows(Py_TYPE(self), self->columns, self->template, start, start + length);
    }
    if ((start = PyNumber_AsSsize_t(index, PyExc_IndexError)) == -1 && PyErr_Occurred()) {
        return NULL;
    }
    if (start < -length || start >= length) {
        return PyErr_Format(PyExc_IndexError, "there is no such row");
    }
    return row_at(self->columns, self->template, (start < 0 ? self->end : self->start) + start);
}

static PyObject *
rows_iter(Rows *self)
{
    return new_rows(iterator_type, self->columns, self->template, self->start, self->end);
}

/* Return a row's key: the cell itself for one key column, and otherwise a tuple. Return NULL without an exception if
 * a cell is neither an int nor a str. */
static inline PyObject *
key_at(PyObject *columns, Py_ssize_t number)
{
    Py_ssize_t count = PyTuple_GET_SIZE(columns);
    PyObject *key = count == 1 ? NULL : PyTuple_New(count);
    for (Py_ssize_t at = 0; at < count && (key != NULL || count == 1); at++) {
        PyObject *cell = cell_at(PyTuple_GET_ITEM(columns, at), number);
        if (cell == NULL || !(PyLong_CheckExact(cell) || PyUnicode_CheckExact(cell))) {
            Py_XDECREF(cell);
            Py_XDECREF(key);
            return NULL;
        }
        if (count == 1) {
            return cell;
        }
        PyTuple_SET_ITEM(key, at, cell);
    }
    return key;
}

/* Return 1 if the key filter skips the row, 0 if it does not, or -1 with an exception set. */
static inline int
is_skipped(Rows *self, Py_ssize_t number)
{
    PyObject *key = key_at(self->keys, number);
    if (key == NULL) {
        return PyErr_Occurred() ? -1 : 0;
    }
    int has_match = PyDict_Contains(self->table, key);
    Py_DECREF(key);
    return has_match < 0 ? -1 : has_match != self->keeps_matches;
}

/* Return the next row. The position advances before any Python code can run, because another thread could then drain
 * the iterator. */
static PyObject *
iterator_next(Rows *self)
{
    while (self->start < self->end) {
        Py_ssize_t number = self->last = self->start++;
        int skipped = self->table == NULL || self->narrow != NULL ? 0 : is_skipped(self, number);
        if (skipped < 0) {
            return NULL;
        }
        if (!skipped) {
            return self->narrow == NULL ? row_at(self->columns, self->template, number)
                                        : row_at(self->narrow, self->narrow_template, number);
        }
    }
    return NULL;
}

static PyObject *
iterator_length_hint(Rows *self, PyObject *Py_UNUSED(ignored))
{
    return PyLong_FromSsize_t(rows_length(self));
}

static PyObject *
iterator_drain(Rows *self, PyObject *Py_UNUSED(ignored))
{
    Py_ssize_t left = rows_length(self);
    self->start = self->end;
    return PyLong_FromSsize_t(left);
}

static PyObject *
iterator_columns(Rows *self, PyObject *Py_UNUSED(ignored))
{
    return Py_NewRef(self->columns);
}

static PyObject *
iterator_whole_row(Rows *self, PyObject *Py_UNUSED(ignored))
{
    return row_at(self->columns, self->template, self->last);
}

static PyObject *
iterator_kept_row(Rows *self, PyObject *Py_UNUSED(ignored))
{
    int skipped = self->table == NULL ? 0 : is_skipped(self, self->last);
    if (skipped) {
        return skipped < 0 ? NULL : Py_NewRef(Py_None);
    }
    return row_at(self->columns, self->template, self->last);
}

static PyObject *
iterator_narrow(Rows *self, PyObject *args)
{
    PyObject *columns, *template;
    if (!PyArg_ParseTuple(args, "O!", &PyTuple_Type, &columns) || (template = new_template(columns)) == NULL) {
        return NULL;
    }
    Py_XSETREF(self->narrow_template, template);
    Py_XSETREF(self->narrow, Py_NewRef(columns));
    Py_RETURN_NONE;
}

static PyObject *
iterator_match(Rows *self, PyObject *args)
{
    PyObject *keys, *table, *template;
    if (!PyArg_ParseTuple(args, "O!O!p", &PyTuple_Type, &keys, &PyDict_Type, &table, &self->keeps_matches) ||
        (template = new_template(keys)) == NULL) { /* called only to validate the columns */
        return NULL;
    }
    Py_DECREF(template);
    Py_XSETREF(self->keys, Py_NewRef(keys));
    Py_XSETREF(self->table, Py_NewRef(table));
    Py_RETURN_NONE;
}

static PyMethodDef iterator_methods[] = {
    {"__length_hint__", (PyCFunction)iterator_length_hint, METH_NOARGS, NULL},
    {"drain", (PyCFunction)iterator_drain, METH_NOARGS, NULL},
    {"columns", (PyCFunction)iterator_columns, METH_NOARGS, NULL},
    {"whole_row", (PyCFunction)iterator_whole_row, METH_NOARGS, NULL},
    {"kept_row", (PyCFunction)iterator_kept_row, METH_NOARGS, NULL},
    {"narrow", (PyCFunction)iterator_narrow, METH_VARARGS, NULL},
    {"match", (PyCFunction)iterator_match, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyType_Slot rows_slots[] = {
    {Py_tp_new, rows_new},       {Py_tp_dealloc, rows_dealloc}, {Py_tp_iter, rows_iter},
    {Py_mp_length, rows_length}, {Py_mp_subscript, rows_at},    {0, NULL},
};

static PyType_Slot iterator_slots[] = {
    {Py_tp_dealloc, rows_dealloc},
    {Py_tp_iter, PyObject_SelfIter},
    {Py_tp_iternext, iterator_next},
    {Py_tp_methods, iterator_methods},
    {0, NULL},
};

static PyType_Spec rows_spec = {
    .name = "map_reduce._kernel.LazyRows",
    .basicsize = sizeof(Rows),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_IMMUTABLETYPE,
    .slots = rows_slots,
};

static PyType_Spec iterator_spec = {
    .name = "map_reduce._kernel.RowIterator",
    .basicsize = sizeof(Rows),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_IMMUTABLETYPE | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .slots = iterator_slots,
};

int
add_lazy_rows_types(PyObject *module)
{
    if (add_type(module, &rows_spec) < 0 || add_type(module, &iterator_spec) < 0) {
        return -1;
    }
    iterator_type = (PyTypeObject *)PyObject_GetAttrString(module, "RowIterator");
    return iterator_type == NULL ? -1 : 0;
}
