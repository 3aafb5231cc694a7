/* Reads cells (cells.h) directly from the buffers of arrays in the Arrow columnar format.
 *
 * readers/columns/arrow.py describes each array with a tuple, which read_column() parses. Strings must be valid
 * UTF-8. All offsets are checked against the buffer sizes.
 */

#include "scan_arrow.h"

#define CODES_REMEMBERED 4096

/* The buffers of one Arrow column. For dictionary-encoded strings, ``items`` and ``text`` belong to the dictionary. */
typedef struct {
    int kind;
    Py_ssize_t width; /* size in bytes of a number or a string offset; bools are single bits */
    int is_signed;
    long long minimum, maximum; /* supported range of integers and dictionary indices */
    Py_ssize_t offset;          /* index of the first row in the buffers */
    Py_buffer valid, items;     /* validity bitmap (empty if there are no nulls) and data */
    Py_buffer text, codes;
    Py_ssize_t code_width; /* size of a dictionary index; 0 if the column has no dictionary */
} Column;

static inline int
bit_at(const Py_buffer *bits, Py_ssize_t at)
{
    return ((const unsigned char *)bits->buf)[at / 8] >> at % 8 & 1;
}

#define READ(type) (memcpy(&(type){0}, at, sizeof(type)))
#define READ_INT(bits)                                                  \
    (column->is_signed ? (int64_t)*(int##bits##_t *)READ(int##bits##_t) \
                       : (int64_t)*(uint##bits##_t *)READ(uint##bits##_t))

/* Read an integer into ``*number``, and return whether it fits in an int64_t. */
static inline int
read_int(const Column *column, const Py_buffer *ints, Py_ssize_t width, Py_ssize_t row, int64_t *number)
{
    const char *at = (const char *)ints->buf + row * width;
    switch (width) {
    case 1:
        *number = READ_INT(8);
        return 1;
    case 2:
        *number = READ_INT(16);
        return 1;
    case 4:
        *number = READ_INT(32);
        return 1;
    case 8:
        *number = *(int64_t *)READ(int64_t);
        return *number >= 0 || column->is_signed;
    default:
        *number = (int64_t)read_wide(at).low;
        return fits_int64(read_wide(at));
    }
}

/* Read one cell of a column, and return whether the fast path supports it. */
static inline int
read_cell(const Column *column, Py_ssize_t row, Cell *cell, uint32_t *known_keys)
{
    row += column->offset;
    if (column->valid.len && !bit_at(&column->valid, row)) {
        *cell = (Cell){.kind = CELL_NULL};
        return 1;
    }
    if (column->kind == CELL_BOOL) {
        *cell = (Cell){.kind = CELL_BOOL, .bits = (uint64_t)bit_at(&column->items, row)};
        return 1;
    }
    if (column->kind == CELL_FLOAT) {
        const char *at = (const char *)column->items.buf + row * column->width;
        *cell = float_cell(column->width == 4 ? *(float *)READ(float) : *(double *)READ(double));
        return 1;
    }
    int64_t code, number, end;
    if (column->code_width) {
        if (!read_int(column, &column->codes, column->code_width, row, &code) || code < 0 || code > column->maximum) {
            return 0;
        }
        row = (Py_ssize_t)code;
    }
    if (!read_int(column, &column->items, column->width, row, &number)) {
        return 0;
    }
    if (column->kind != CELL_TEXT) {
        *cell = (Cell){.kind = column->kind, .bits = (uint64_t)number};
        return column->minimum <= number && number <= column->maximum;
    }
    if (!read_int(column, &column->items, column->width, row + 1, &end) || number < 0 || end < number ||
        end > column->text.len) {
        return 0;
    }
    *cell = text_cell(end ? (const char *)column->text.buf + number : "", (Py_ssize_t)(end - number), NULL);
    cell->known_key = column->code_width && row < CODES_REMEMBERED ? known_keys + row : NULL;
    return 1;
}

static void
release_column(Column *column)
{
    PyBuffer_Release(&column->valid);
    PyBuffer_Release(&column->items);
    PyBuffer_Release(&column->text);
    PyBuffer_Release(&column->codes);
}

static inline int
is_width(Py_ssize_t bytes)
{
    return bytes > 0 && bytes <= 16 && (bytes & (bytes - 1)) == 0;
}

/* Return whether a buffer is large enough for ``count`` items of ``width`` bytes. */
static inline int
holds(const Py_buffer *buffer, size_t count, Py_ssize_t width)
{
    return is_width(width) && count <= (size_t)(buffer->len / width);
}

/* Parse and validate a column's description. On failure, return -1 with an exception set and no buffers to release. */
static int
read_column(PyObject *description, Py_ssize_t rows, Column *column)
{
    if (!PyArg_Parse(description, "(inpLLny*y*y*y*n)", &column->kind, &column->width, &column->is_signed,
                     &column->minimum, &column->maximum, &column->offset, &column->valid, &column->items, &column->text,
                     &column->codes, &column->code_width)) {
        return -1;
    }
    Py_ssize_t width = column->width;
    int kind = column->kind, has_codes = column->code_width != 0;
    int is_kind = kind == CELL_FLOAT ? width == 4 || width == 8
                                     : kind == CELL_INT || kind == CELL_TEXT || kind == CELL_BOOL ||
                                           (CELL_CODED <= kind && kind < CELL_KINDS);
    size_t end = (size_t)column->offset + (size_t)rows, bit_bytes = end / 8 + (end % 8 != 0);
    size_t items = (has_codes ? (size_t)Py_MAX(column->maximum, -1) + 1 : end) + (kind == CELL_TEXT);
    int do_items_fit = kind == CELL_BOOL ? holds(&column->items, bit_bytes, 1) : holds(&column->items, items, width);
    int do_codes_fit = !has_codes || (kind == CELL_TEXT && holds(&column->codes, end, column->code_width));
    if (!is_width(width) || !is_kind || !do_codes_fit || column->offset < 0 || !do_items_fit ||
        (column->valid.len && !holds(&column->valid, bit_bytes, 1))) {
        PyErr_SetString(PyExc_ValueError, "the buffers of a column do not fit its description");
        release_column(column);
        return -1;
    }
    return 0;
}

PyObject *
scan_arrow(PyObject *module, PyObject *args)
{
    PyObject *descriptions;
    Py_ssize_t rows, row;
    int keys, is_number, count = 0;
    if (!PyArg_ParseTuple(args, "O!iinn", &PyTuple_Type, &descriptions, &keys, &is_number, &rows, &row)) {
        return NULL;
    }
    if (row < 0 || row > rows) {
        PyErr_SetString(PyExc_ValueError, "the start is outside of the rows");
        return NULL;
    }
    Column columns[FIELDS_MAX];
    uint32_t known_keys[CODES_REMEMBERED] = {0};
    Cells *cells = new_cells(module, descriptions, keys, is_number);
    while (cells != NULL && count < cells->fields &&
           read_column(PyTuple_GET_ITEM(descriptions, count), rows, &columns[count]) == 0) {
        count++;
    }
    RowEnd ended = cells != NULL && count == cells->fields ? ROW_ADDED : ROW_FAILED;
    while (ended == ROW_ADDED && row < rows) {
        Cell found[FIELDS_MAX];
        int is_plain = 1;
        for (int field = 0; field < count; field++) {
            is_plain &= read_cell(&columns[field], row, &found[field], known_keys);
        }
        ended = is_plain ? add_row(cells, found) : ROW_NOT_PLAIN;
        row += ended == ROW_ADDED;
    }
    while (count) {
        release_column(&columns[--count]);
    }
    return scan_result(cells, ended, row);
}
