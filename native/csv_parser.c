/* See csv_parser.h. */

#include "csv_parser.h"
#include "csv_cells.h"
#include "rows.h"
#include "text_cache.h"

/* Maximum number of cells per row if the columns are unnamed. Python parses longer rows. */
#define UNNAMED_CELLS_MAX 4096

typedef struct {
    PyObject_HEAD
    CsvText dialect;      /* dialect settings only; ``at`` and ``end`` are unset */
    char encoding[32];    /* empty for UTF-8 */
    PyObject *names;      /* tuple of str, with None for skipped columns; empty if rows can have any length */
    PyObject *keys;       /* ``names`` without the None entries */
    PyObject *headers;    /* tuple of header rows at which parsing stops, each a tuple of str */
    PyObject *template;   /* NULL if rows are lists */
    int is_busy;          /* reentrancy guard for the arrays below: codecs and finalizers can run Python code */
    Py_ssize_t cells_max; /* length of ``cells``, ``texts`` and ``misses`` */
    CsvCell *cells;
    PyObject **texts;
    int *misses;
    TextCache cache;
} CsvParser;

static PyObject *
unescaped_text(const CsvCell *cell, const char *encoding)
{
    char *data = PyMem_Malloc((size_t)cell->length);
    if (data == NULL) {
        return PyErr_NoMemory();
    }
    PyObject *text = decode_text(data, csv_unescape(cell, data), encoding);
    PyMem_Free(data);
    return text;
}

static inline int
is_skipped(const CsvParser *parser, Py_ssize_t at)
{
    return parser->keys != parser->names && PyTuple_GET_ITEM(parser->names, at) == Py_None;
}

static inline int
is_ascii_cell(const CsvCell *cell)
{
    unsigned char bits = 0;
    for (ptrdiff_t at = 0; at < cell->length; at++) {
        bits |= (unsigned char)cell->start[at];
    }
    return bits < 128;
}

/* Decode ``count`` cells into ``parser->texts``. A skipped cell that is ASCII, and thus valid, becomes None. Return
 * the number of cells decoded. If that is less than ``count``, an exception is set. */
static Py_ssize_t
decode_cells(CsvParser *parser, Py_ssize_t count, const char *end)
{
    const char *encoding = parser->encoding[0] ? parser->encoding : NULL;
    for (Py_ssize_t at = 0; at < count; at++) {
        const CsvCell *cell = &parser->cells[at];
        if (is_skipped(parser, at) && is_ascii_cell(cell)) {
            parser->texts[at] = Py_NewRef(Py_None);
            continue;
        }
        parser->texts[at] = cell->is_escaped ? unescaped_text(cell, encoding)
                                             : cached_text(&parser->cache, &parser->misses[at], cell->start,
                                                           cell->length, end, encoding);
        if (parser->texts[at] == NULL) {
            return at;
        }
    }
    return count;
}

static inline int
are_equal(PyObject *text, PyObject *other)
{
    return PyUnicode_GET_LENGTH(text) == PyUnicode_GET_LENGTH(other) && PyUnicode_Compare(text, other) == 0;
}

/* Return whether the row might be a header. Skipped cells are not compared, so Python makes the final decision. */
static int
is_header(const CsvParser *parser, Py_ssize_t count)
{
    for (Py_ssize_t number = 0; number < PyTuple_GET_SIZE(parser->headers); number++) {
        PyObject *header = PyTuple_GET_ITEM(parser->headers, number);
        if (PyTuple_GET_SIZE(header) != count) {
            continue;
        }
        Py_ssize_t at = 0;
        while (at < count && (is_skipped(parser, at) || are_equal(parser->texts[at], PyTuple_GET_ITEM(header, at)))) {
            at++;
        }
        if (at == count) {
            return 1;
        }
    }
    return 0;
}

static PyObject *
new_list(PyObject *const *items, Py_ssize_t count)
{
    PyObject *list = PyList_New(count);
    for (Py_ssize_t at = 0; list != NULL && at < count; at++) {
        PyList_SET_ITEM(list, at, Py_NewRef(items[at]));
    }
    return list;
}

/* Move the strings of the non-skipped cells to the front of ``parser->texts``, preserving their order. */
static void
put_kept_first(CsvParser *parser, Py_ssize_t count)
{
    for (Py_ssize_t at = 0, kept = 0; at < count; at++) {
        if (!is_skipped(parser, at)) {
            PyObject *text = parser->texts[at];
            parser->texts[at] = parser->texts[kept];
            parser->texts[kept++] = text;
        }
    }
}

/* Parse the next row, append it to ``rows``, and advance. Return 1 on success, 0 if Python must parse the row or the
 * input is exhausted, or -1 with an exception set. */
static int
append_row(CsvParser *parser, CsvText *text, PyObject *rows)
{
    CsvText rest = *text;
    Py_ssize_t width = PyTuple_GET_SIZE(parser->names), count = csv_next_row(&rest, parser->cells, parser->cells_max);
    if (count == CSV_NOT_PLAIN || (width > 0 && count != width)) {
        return 0;
    }
    int status = 0;
    Py_ssize_t decoded = decode_cells(parser, count, text->end);
    if (decoded < count) {
        if (PyErr_ExceptionMatches(PyExc_UnicodeDecodeError)) {
            PyErr_Clear();
        }
        else {
            status = -1;
        }
    }
    else if (!is_header(parser, count)) {
        if (parser->keys != parser->names) {
            put_kept_first(parser, count);
        }
        PyObject *row = parser->template == NULL ? new_list(parser->texts, count)
                                                 : new_row(parser->template, parser->keys, parser->texts);
        status = row == NULL || PyList_Append(rows, row) < 0 ? -1 : 1;
        Py_XDECREF(row);
        text->at = rest.at;
    }
    for (Py_ssize_t at = 0; at < decoded; at++) {
        Py_DECREF(parser->texts[at]);
    }
    return status;
}

static PyObject *
parser_parse(CsvParser *parser, PyObject *args)
{
    PyObject *data;
    Py_ssize_t start, rows_max;
    if (!PyArg_ParseTuple(args, "Snn", &data, &start, &rows_max)) {
        return NULL;
    }
    if (start < 0 || start > PyBytes_GET_SIZE(data)) {
        PyErr_SetString(PyExc_ValueError, "start is not within the data");
        return NULL;
    }
    if (parser->is_busy) {
        PyErr_SetString(PyExc_RuntimeError, "the parser is in use");
        return NULL;
    }
    CsvText text = parser->dialect;
    text.at = PyBytes_AS_STRING(data) + start;
    text.end = PyBytes_AS_STRING(data) + PyBytes_GET_SIZE(data);
    parser->is_busy = 1;
    PyObject *rows = PyList_New(0);
    int status = rows == NULL ? -1 : 1;
    while (status == 1 && PyList_GET_SIZE(rows) < rows_max) {
        status = append_row(parser, &text, rows);
    }
    parser->is_busy = 0;
    PyObject *result = status < 0 ? NULL : Py_BuildValue("On", rows, (Py_ssize_t)(text.at - PyBytes_AS_STRING(data)));
    Py_XDECREF(rows);
    return result;
}

static int
is_tuple_of_str(PyObject *items)
{
    int is_right = PyTuple_CheckExact(items);
    for (Py_ssize_t at = 0; is_right && at < PyTuple_GET_SIZE(items); at++) {
        is_right = PyUnicode_CheckExact(PyTuple_GET_ITEM(items, at));
    }
    if (!is_right) {
        PyErr_SetString(PyExc_TypeError, "expected a tuple of str");
    }
    return is_right;
}

/* Return the dict keys for a row: ``names`` without its None entries, or the same tuple if it has none. Return NULL
 * with an exception set on failure. */
static PyObject *
new_keys(PyObject *names, int is_named)
{
    Py_ssize_t width = is_named && PyTuple_CheckExact(names) ? PyTuple_GET_SIZE(names) : 0, count = 0;
    for (Py_ssize_t at = 0; at < width; at++) {
        count += PyTuple_GET_ITEM(names, at) != Py_None;
    }
    if (count == width) {
        return Py_NewRef(names);
    }
    PyObject *keys = PyTuple_New(count);
    for (Py_ssize_t at = 0, kept = 0; keys != NULL && at < width; at++) {
        if (PyTuple_GET_ITEM(names, at) != Py_None) {
            PyTuple_SET_ITEM(keys, kept++, Py_NewRef(PyTuple_GET_ITEM(names, at)));
        }
    }
    return keys;
}

/* Configure the dialect from a separator in the format of messages/splits.py. Return 0 with ValueError set if the
 * separator is unsupported. */
static int
set_separator(CsvText *dialect, const char *separator)
{
    dialect->separator = separator[0];
    dialect->skips_spaces = separator[0] != 0 && separator[1] != 0;
    if ((unsigned char)separator[0] > 127 || strchr("\"\r\n", separator[0]) != NULL ||
        (dialect->skips_spaces && (separator[0] == ' ' || strcmp(separator + 1, " ") != 0))) {
        PyErr_SetString(PyExc_ValueError, "rows with this separator are not plain");
        return 0;
    }
    return 1;
}

static PyObject *
parser_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(named))
{
    const char *separator, *encoding;
    PyObject *names, *headers;
    int is_named;
    CsvText dialect = {0};
    if (!PyArg_ParseTuple(args, "spsOpO!", &separator, &dialect.is_quoted, &encoding, &names, &is_named, &PyTuple_Type,
                          &headers) ||
        !set_separator(&dialect, separator)) {
        return NULL;
    }
    for (Py_ssize_t at = 0; at < PyTuple_GET_SIZE(headers); at++) {
        if (!is_tuple_of_str(PyTuple_GET_ITEM(headers, at))) {
            return NULL;
        }
    }
    PyObject *keys = new_keys(names, is_named);
    if (keys == NULL || !is_tuple_of_str(keys)) {
        Py_XDECREF(keys);
        return NULL;
    }
    Py_ssize_t width = PyTuple_GET_SIZE(names);
    if (is_named && width == 0) {
        Py_DECREF(keys);
        PyErr_SetString(PyExc_ValueError, "dicts need names");
        return NULL;
    }
    CsvParser *parser = (CsvParser *)type->tp_alloc(type, 0);
    if (parser == NULL) {
        Py_DECREF(keys);
        return NULL;
    }
    parser->keys = keys;
    parser->dialect = dialect;
    PyOS_snprintf(parser->encoding, sizeof parser->encoding, "%s", strcmp(encoding, "utf-8") ? encoding : "");
    parser->names = Py_NewRef(names);
    parser->headers = Py_NewRef(headers);
    parser->cells_max = width > 0 ? width : UNNAMED_CELLS_MAX;
    parser->cells = PyMem_New(CsvCell, parser->cells_max);
    parser->texts = PyMem_New(PyObject *, parser->cells_max);
    parser->misses = PyMem_Calloc((size_t)parser->cells_max, sizeof(int));
    if (parser->cells == NULL || parser->texts == NULL || parser->misses == NULL) {
        Py_DECREF(parser);
        return PyErr_NoMemory();
    }
    if (is_named && (parser->template = new_row_template(keys)) == NULL) {
        Py_CLEAR(parser);
    }
    return (PyObject *)parser;
}

static void
parser_dealloc(CsvParser *parser)
{
    PyTypeObject *type = Py_TYPE(parser);
    clear_text_cache(&parser->cache);
    Py_DECREF(parser->names);
    Py_DECREF(parser->keys);
    Py_DECREF(parser->headers);
    Py_XDECREF(parser->template);
    PyMem_Free(parser->cells);
    PyMem_Free(parser->texts);
    PyMem_Free(parser->misses);
    type->tp_free(parser);
    Py_DECREF(type);
}

static PyMethodDef methods[] = {
    {"parse", (PyCFunction)parser_parse, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyType_Slot type_slots[] = {
    {Py_tp_new, parser_new},
    {Py_tp_dealloc, parser_dealloc},
    {Py_tp_methods, methods},
    {0, NULL},
};

static PyType_Spec spec = {
    .name = "map_reduce._kernel.CsvParser",
    .basicsize = sizeof(CsvParser),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_IMMUTABLETYPE,
    .slots = type_slots,
};

int
add_csv_parser_type(PyObject *module)
{
    return add_type(module, &spec);
}
