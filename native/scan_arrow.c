/* Reads cells from the buffers of Arrow's arrays (cells.h), in the layout of Arrow's columnar format.
 *
 * readers/columns/arrow.py describes each array as the tuple that read_column() parses. Texts must be valid UTF-8.
 * All positions are checked against the sizes of the buffers.
 */

#include "scan_arrow.h"

#define CODES_REMEMBERED 4096

/* If texts have codes, then ``items`` and ``text`` are those of their dictionary. */
typedef struct {
    int kind;
    Py_ssize_t width;       /* the bytes of a number, or of the position of a text; bools are bits */
    int is_signed;
    long long least, most;  /* other ints and codes are not plain */
    Py_ssize_t offset;      /* of the first row in the buffers */
    Py_buffer valid, items; /* without the former, there are no nulls */
    Py_buffer text, codes;
    Py_ssize_t code_width;  /* 0: there are no codes */
} Column;

static inline int
bit_at(const Py_buffer *bits, Py_ssize_t at)
{
    return ((const unsigned char *)bits->buf)[at / 8] >> at % 8 & 1;
}

#define READ(type) (memcpy(&(type){0}, at, sizeof(type)))
#define READ_INT(bits) (column->is_signed ? (__int128)*(int##bits##_t *)READ(int##bits##_t) \
                                          : (__int128)*(uint##bits##_t *)READ(uint##bits##_t))

static inline __int128
int_at(const Column *column, const Py_buffer *ints, Py_ssize_t width, Py_ssize_t row)
{
    const char *at = (const char *)ints->buf + row * width;
    switch (width) {
    case 1:
        return READ_INT(8);
    case 2:
        return READ_INT(16);
    case 4:
        return READ_INT(32);
    case 8:
        return READ_INT(64);
    default:
        return *(__int128 *)READ(__int128);
    }
}

/* Whether the cell is plain. */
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
    if (column->code_width) {
        __int128 code = int_at(column, &column->codes, column->code_width, row);
        if (code < 0 || code > column->most) {
            return 0;
        }
        row = (Py_ssize_t)code;
    }
    __int128 number = int_at(column, &column->items, column->width, row);
    if (column->kind != CELL_TEXT) {
        *cell = (Cell){.kind = column->kind, .bits = (uint64_t)number};
        return column->least <= number && number <= column->most;
    }
    __int128 end = int_at(column, &column->items, column->width, row + 1);
    if (number < 0 || end < number || end > column->text.len) {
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

/* -1: an exception, and nothing has to be released. */
static int
read_column(PyObject *description, Py_ssize_t rows, Column *column)
{
    if (!PyArg_Parse(description, "(inpLLny*y*y*y*n)", &column->kind, &column->width, &column->is_signed,
                     &column->least, &column->most, &column->offset, &column->valid, &column->items, &column->text,
                     &column->codes, &column->code_width)) {
        return -1;
    }
    Py_ssize_t width = column->width;
    int kind = column->kind, has_codes = column->code_width != 0;
    int is_kind = kind == CELL_FLOAT ? width == 4 || width == 8
                                     : kind == CELL_INT || kind == CELL_TEXT || kind == CELL_BOOL ||
                                           (CELL_CODED <= kind && kind < CELL_KINDS);
    __int128 end = (__int128)column->offset + rows, bit_bytes = (end + 7) / 8;
    __int128 items = (has_codes ? (__int128)column->most + 1 : end) + (kind == CELL_TEXT);
    __int128 item_bytes = kind == CELL_BOOL ? bit_bytes : items * (is_width(width) ? width : 0);
    int do_codes_fit = !has_codes || (kind == CELL_TEXT && is_width(column->code_width) &&
                                      end * column->code_width <= column->codes.len);
    if (!is_width(width) || !is_kind || !do_codes_fit || column->offset < 0 || item_bytes > column->items.len ||
        (column->valid.len && bit_bytes > column->valid.len)) {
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
