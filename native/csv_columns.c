/* See csv_columns.h. */

#include "csv_columns.h"

/* The text of a cell without its enclosing quotes. The quotes inside it stay doubled. */
typedef struct {
    const char *start;
    size_t length;
    int needs_quotes;
} RawCell;

typedef struct {
    const char *special; /* marks the bytes that force a cell to be quoted */
    char separator;
    Py_ssize_t count, *positions;
    Py_ssize_t width;
    RawCell *cells; /* the first ``width`` cells of the current row */
} Selection;

/* Read the cell at ``at``, and return the position of the byte after it, or NULL if the cell is not plain. The text
 * ends with a newline, which is at ``last``. */
static const char *
read_cell(const Selection *selection, const char *at, const char *last, RawCell *cell)
{
    int is_quoted = *at == '"', needs_quotes = 0;
    const char *start = at += is_quoted;
    while (at < last && (is_quoted || (*at != selection->separator && *at != '\n' && *at != '\r'))) {
        if (*at == '"' && !(is_quoted && at[1] == '"')) {
            break;
        }
        needs_quotes |= selection->special[(unsigned char)*at];
        at += *at == '"' ? 2 : 1;
    }
    *cell = (RawCell){start, (size_t)(at - start), needs_quotes};
    if (is_quoted && *at++ != '"') {
        return NULL;
    }
    return *at == selection->separator || *at == '\n' ? at : NULL;
}

/* Write the selected cells of a row that has ``found`` cells, and return their size. ``to`` can be NULL. */
static size_t
write_row(const Selection *selection, Py_ssize_t found, char *to)
{
    size_t size = 0;
    for (Py_ssize_t number = 0; number < selection->count; number++) {
        Py_ssize_t position = selection->positions[number];
        RawCell cell = position >= 0 && position < found ? selection->cells[position] : (RawCell){"", 0, 0};
        /* Readers skip blank lines. */
        size_t quotes = cell.needs_quotes || (selection->count == 1 && cell.length == 0);
        if (to != NULL) {
            to[size] = '"';
            memcpy(to + size + quotes, cell.start, cell.length);
            to[size + quotes + cell.length] = '"';
            to[size + 2 * quotes + cell.length] = number + 1 < selection->count ? selection->separator : '\n';
        }
        size += cell.length + 2 * quotes + 1;
    }
    return size;
}

/* Write all rows, and return their size, or -1 if one is not plain. ``to`` can be NULL. */
static Py_ssize_t
write_rows(const Selection *selection, const char *at, const char *last, char *to, Py_ssize_t *rows)
{
    size_t size = 0;
    for (*rows = 0; at <= last; ++*rows) {
        Py_ssize_t found = 0;
        do {
            RawCell unused;
            at = read_cell(selection, at, last, found < selection->width ? &selection->cells[found] : &unused);
            if (at == NULL) {
                return -1;
            }
            found++;
        } while (*at++ != '\n');
        size += write_row(selection, found, to == NULL ? NULL : to + size);
    }
    return (Py_ssize_t)size;
}

static PyObject *
select_rows(const Selection *selection, const char *first, const char *last)
{
    Py_ssize_t size, rows;
    Py_BEGIN_ALLOW_THREADS
    size = write_rows(selection, first, last, NULL, &rows);
    Py_END_ALLOW_THREADS
    if (size < 0) {
        Py_RETURN_NONE;
    }
    PyObject *text = PyBytes_FromStringAndSize(NULL, size);
    if (text == NULL) {
        return NULL;
    }
    char *to = PyBytes_AS_STRING(text);
    Py_BEGIN_ALLOW_THREADS
    write_rows(selection, first, last, to, &rows);
    Py_END_ALLOW_THREADS
    return Py_BuildValue("nN", rows, text);
}

static PyObject *
select_csv_cells(PyObject *Py_UNUSED(module), PyObject *args)
{
    Selection selection = {0};
    PyObject *data, *positions, *result = NULL;
    Py_ssize_t marks;
    if (!PyArg_ParseTuple(args, "SO!cy#", &data, &PyTuple_Type, &positions, &selection.separator, &selection.special,
                          &marks)) {
        return NULL;
    }
    const char *first = PyBytes_AS_STRING(data), *end = first + PyBytes_GET_SIZE(data);
    selection.count = PyTuple_GET_SIZE(positions);
    if (marks != 256 || selection.count == 0 || first == end || end[-1] != '\n') {
        Py_RETURN_NONE;
    }
    if ((selection.positions = PyMem_New(Py_ssize_t, selection.count)) == NULL) {
        return PyErr_NoMemory();
    }
    for (Py_ssize_t number = 0; number < selection.count && !PyErr_Occurred(); number++) {
        Py_ssize_t position = selection.positions[number] = PyLong_AsSsize_t(PyTuple_GET_ITEM(positions, number));
        /* A row has no more cells than bytes. */
        selection.width = Py_MAX(selection.width, Py_MIN(position, end - first) + 1);
    }
    if (!PyErr_Occurred()) {
        selection.cells = PyMem_New(RawCell, selection.width);
        result = selection.cells == NULL ? PyErr_NoMemory() : select_rows(&selection, first, end - 1);
    }
    PyMem_Free(selection.positions);
    PyMem_Free(selection.cells);
    return result;
}

static PyMethodDef functions[] = {{"select_csv_cells", select_csv_cells, METH_VARARGS, NULL}, {NULL, NULL, 0, NULL}};

int
add_csv_column_functions(PyObject *module)
{
    return PyModule_AddFunctions(module, functions);
}
