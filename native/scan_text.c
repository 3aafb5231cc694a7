/* Extracts selected fields from delimited lines and CSV rows into Cells (cells.h). The input must be valid UTF-8.
 *
 * Fields are selected by zero-based index. Negative indices count from the end of the row.
 */

#include "scan_text.h"

#include "csv_cells.h"
#include "typed_cells.h"
#include "words.h"

/* Maximum number of cells per row. Longer rows are left to Python, unless only their leading cells are needed. */
#define PARTS_MAX 4096

typedef struct {
    Py_ssize_t positions[FIELDS_MAX];
    Py_ssize_t needed; /* maximum number of cells to locate in each line */
    CsvCell *parts;    /* cells of the current row */
    const char *types; /* two characters per column: its type and its decimal mark (typed_cells.h) */
    Py_ssize_t type_bytes;
} Picker;

/* Initialize a picker from a tuple of field indices. Return -1 with an exception set on failure. */
static int
init_picker(Picker *picker, PyObject *fields)
{
    for (Py_ssize_t field = 0; field < PyTuple_GET_SIZE(fields); field++) {
        Py_ssize_t position = picker->positions[field] = PyNumber_AsSsize_t(PyTuple_GET_ITEM(fields, field), NULL);
        if (position == -1 && PyErr_Occurred()) {
            return -1;
        }
        int needs_all = position < 0 || position >= PARTS_MAX;
        picker->needed = Py_MAX(picker->needed, needs_all ? PARTS_MAX + 1 : position + 1);
    }
    if ((picker->parts = PyMem_RawMalloc((PARTS_MAX + 1) * sizeof(CsvCell))) == NULL) {
        PyErr_NoMemory();
        return -1;
    }
    return 0;
}

static Py_ssize_t
undouble_quotes(const char *text, Py_ssize_t length, char *out)
{
    return csv_unescape(&(CsvCell){text, length, 1}, out);
}

static inline Cell
cell_of(const CsvCell *part)
{
    return text_cell(part->start, part->length, part->is_escaped ? undouble_quotes : NULL);
}

/* Add a row whose columns have types. Cells that are not selected must also be valid for their types. */
static inline RowEnd
pick_typed(Cells *cells, const Picker *picker, Py_ssize_t count)
{
    Cell wanted[FIELDS_MAX];
    int found = 0;
    RowEnd end = 2 * count == picker->type_bytes ? ROW_ADDED : ROW_NOT_PLAIN;
    for (Py_ssize_t position = 0; position < count && end == ROW_ADDED; position++) {
        Cell cell = cell_of(&picker->parts[position]);
        end = read_typed(&cell, picker->types[2 * position], picker->types[2 * position + 1]);
        for (int field = 0; field < cells->fields; field++) {
            if (picker->positions[field] == position) {
                wanted[field] = cell;
                found++;
            }
        }
    }
    return end != ROW_ADDED ? end : found < cells->fields ? ROW_NOT_PLAIN : add_row(cells, wanted);
}

/* Add the selected cells of the current row, which has ``count`` cells. */
static inline RowEnd
pick(Cells *cells, const Picker *picker, Py_ssize_t count)
{
    Cell wanted[FIELDS_MAX];
    for (int field = 0; field < cells->fields; field++) {
        Py_ssize_t position = picker->positions[field];
        position += position < 0 ? count : 0;
        if (position < 0 || position >= count || count > PARTS_MAX) {
            return ROW_NOT_PLAIN;
        }
        wanted[field] = cell_of(&picker->parts[position]);
    }
    return add_row(cells, wanted);
}

/* Return whether the text contains non-ASCII whitespace. */
static int
has_other_space(const char *at, const char *end)
{
    for (at = first_other(at, end); end - at >= 2; at++) {
        const unsigned char *bytes = (const unsigned char *)at;
        Py_UCS4 code = 0;
        if (bytes[0] == 0xc2) {
            code = bytes[1];
        }
        else if (bytes[0] >> 4 == 0xe && end - at >= 3) {
            code = (bytes[0] & 0xfu) << 12 | (bytes[1] & 0x3fu) << 6 | (bytes[2] & 0x3fu);
        }
        if (code && Py_UNICODE_ISSPACE(code)) {
            return 1;
        }
    }
    return 0;
}

/* Locate the leading fields of a line as str.split() would, and return their count. Return -1 if non-ASCII
 * whitespace requires Python to split the line. */
static inline Py_ssize_t
split_at_spaces(const char *line, const char *end, const Picker *picker)
{
    const char *at = line;
    Py_ssize_t count = 0;
    while (count < picker->needed) {
        while (at < end && is_space(*at)) {
            at++;
        }
        if (at == end) {
            break;
        }
        const char *word = at;
        at = word_end(at, end);
        picker->parts[count++] = (CsvCell){word, at - word, 0};
    }
    return has_other_space(line, at) ? -1 : count;
}

static inline const char *
find_separator(const char *at, const char *end, const char *separator, Py_ssize_t length)
{
    for (; (at = memchr(at, *separator, (size_t)(end - at))) != NULL && end - at >= length; at++) {
        if (length == 1 || memcmp(at, separator, (size_t)length) == 0) {
            return at;
        }
    }
    return end;
}

/* Split a line like str.split(separator), except that an empty line has no fields. */
static inline Py_ssize_t
split_at(const char *at, const char *end, const Picker *picker, const char *separator, Py_ssize_t length)
{
    Py_ssize_t count = 0;
    for (int has_more = at < end; has_more && count < picker->needed;) {
        const char *stop = find_separator(at, end, separator, length);
        picker->parts[count++] = (CsvCell){at, stop - at, 0};
        has_more = stop < end;
        at = has_more ? stop + length : end;
    }
    return count;
}

PyObject *
scan_lines(PyObject *module, PyObject *args)
{
    Py_buffer data;
    PyObject *fields;
    Py_ssize_t start, length;
    int keys, is_number;
    const char *separator;
    if (!PyArg_ParseTuple(args, "O!iiy#y*n", &PyTuple_Type, &fields, &keys, &is_number, &separator, &length, &data,
                          &start)) {
        return NULL;
    }
    Picker picker = {0};
    const char *end = scan_end(&data, start), *at = end == NULL ? data.buf : (const char *)data.buf + start;
    Cells *cells = end == NULL ? NULL : new_cells(module, fields, keys, is_number);
    RowEnd ended = cells == NULL || init_picker(&picker, fields) < 0 ? ROW_FAILED : ROW_ADDED;
    while (ended == ROW_ADDED && at < end) {
        const char *next, *stop = line_end(at, end, &next);
        Py_ssize_t count = length ? split_at(at, stop, &picker, separator, length) : split_at_spaces(at, stop, &picker);
        ended = count < 0 ? ROW_NOT_PLAIN : count ? pick(cells, &picker, count) : add_empty_row(cells);
        at = ended == ROW_ADDED ? next : at;
    }
    PyObject *result = scan_result(cells, ended, at - (const char *)data.buf);
    PyMem_RawFree(picker.parts);
    PyBuffer_Release(&data);
    return result;
}

/* Return whether a row might equal one of the headers, which are tuples of bytes. */
static inline int
is_like_header(const CsvCell *parts, Py_ssize_t count, PyObject *headers)
{
    for (Py_ssize_t index = 0; index < PyTuple_GET_SIZE(headers); index++) {
        PyObject *header = PyTuple_GET_ITEM(headers, index);
        int is_like = PyTuple_Check(header) && PyTuple_GET_SIZE(header) == count;
        for (Py_ssize_t at = 0; is_like && at < count; at++) {
            PyObject *name = PyTuple_GET_ITEM(header, at);
            is_like = parts[at].is_escaped ||
                      (PyBytes_Check(name) && PyBytes_GET_SIZE(name) == parts[at].length &&
                       memcmp(PyBytes_AS_STRING(name), parts[at].start, (size_t)parts[at].length) == 0);
        }
        if (is_like) {
            return 1;
        }
    }
    return 0;
}

PyObject *
scan_csv(PyObject *module, PyObject *args)
{
    Py_buffer data;
    PyObject *fields, *headers;
    Py_ssize_t start, width;
    int keys, is_number;
    CsvText text;
    Picker picker = {0};
    if (!PyArg_ParseTuple(args, "O!iicppnO!y*n|y#", &PyTuple_Type, &fields, &keys, &is_number, &text.separator,
                          &text.is_quoted, &text.skips_spaces, &width, &PyTuple_Type, &headers, &data, &start,
                          &picker.types, &picker.type_bytes)) {
        return NULL;
    }
    text.end = scan_end(&data, start);
    const char *at = text.at = text.end == NULL ? data.buf : (const char *)data.buf + start;
    Cells *cells = text.end == NULL ? NULL : new_cells(module, fields, keys, is_number);
    RowEnd ended = cells == NULL || init_picker(&picker, fields) < 0 ? ROW_FAILED : ROW_ADDED;
    while (ended == ROW_ADDED && at < text.end) {
        Py_ssize_t count = csv_next_row(&text, picker.parts, PARTS_MAX);
        int is_plain = count > 0 && (count == width || !width) && !is_like_header(picker.parts, count, headers);
        ended = !is_plain           ? ROW_NOT_PLAIN
                : picker.type_bytes ? pick_typed(cells, &picker, count)
                                    : pick(cells, &picker, count);
        at = ended == ROW_ADDED ? text.at : at;
    }
    PyObject *result = scan_result(cells, ended, at - (const char *)data.buf);
    PyMem_RawFree(picker.parts);
    PyBuffer_Release(&data);
    return result;
}
