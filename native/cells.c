/* See cells.h. */

#include "cells.h"

#include <math.h>

#define NUMBER_BYTES_MAX 63
#define DIGITS_MAX 19      /* this many digits always fit in a uint64_t */
#define EXACT_POWER_MAX 22 /* exponent of the largest power of 10 that a double represents exactly */
#define POWER_OF_5_MAX 27  /* exponent of the largest power of 5 that fits in 63 bits */

int
grow_array(void *array, size_t *capacity, size_t count, size_t item_bytes)
{
    void *items;
    memcpy(&items, array, sizeof items);
    size_t wanted = Py_MAX(Py_MAX(count, 2 * *capacity), 64);
    if ((items = PyMem_RawRealloc(items, wanted * item_bytes)) == NULL) {
        PyErr_NoMemory();
        return -1;
    }
    memcpy(array, &items, sizeof items);
    *capacity = wanted;
    return 0;
}

/* Return the double nearest to digits / 10 ** scale. The quotient has at least 64 bits, and its lowest bit is set
 * if there is a remainder, so the result is rounded only once. */
static double
divide_exactly(uint64_t digits, int scale)
{
    uint64_t divisor = 1;
    for (int i = 0; i < scale; i++) {
        divisor *= 5;
    }
    int shift = leading_zeros(digits);
    Wide quotient = wide_quotient(digits << shift, divisor);
    /* The dividend's low 64 bits are zero, so a nonzero product means that there is a remainder. */
    quotient.low |= quotient.low * divisor != 0;
    return ldexp(float_of_wide(quotient), -64 - shift - scale);
}

static RowEnd
parse_with_python(const char *at, const char *end, Cell *number)
{
    char text[NUMBER_BYTES_MAX + 1] = {0};
    memcpy(text, at, (size_t)(end - at));
    double value = PyOS_string_to_double(text, NULL, NULL);
    *number = float_cell(value);
    return PyErr_Occurred() ? ROW_FAILED : isfinite(value) ? ROW_ADDED : ROW_NOT_PLAIN;
}

/* Accumulate consecutive digits into ``*number``, advance ``*at``, and return the number of digits read. */
static inline int
read_digits(const char **at, const char *end, uint64_t *number)
{
    const char *from = *at, *next = from;
    for (; next < end && (unsigned char)(*next - '0') < 10; next++) {
        *number = 10 * *number + (uint64_t)(*next - '0');
    }
    *at = next;
    return (int)(next - from);
}

static inline int
read_sign(const char **at, const char *end)
{
    int is_negative = *at < end && **at == '-';
    *at += is_negative || (*at < end && **at == '+');
    return is_negative;
}

static inline RowEnd
parse_marked_number(const char *start, const char *end, int numbers, Cell *number)
{
    static const double powers[] = {1e0,  1e1,  1e2,  1e3,  1e4,  1e5,  1e6,  1e7,  1e8,  1e9,  1e10, 1e11,
                                    1e12, 1e13, 1e14, 1e15, 1e16, 1e17, 1e18, 1e19, 1e20, 1e21, 1e22};
    if (end - start > NUMBER_BYTES_MAX) {
        return ROW_NOT_PLAIN;
    }
    const char *at = start;
    uint64_t digits = 0, exponent = 0;
    int is_negative = read_sign(&at, end), count = read_digits(&at, end, &digits), scale = 0;
    if (at == end) {
        *number = (Cell){.kind = CELL_INT, .bits = is_negative ? 0 - digits : digits};
        return count && count <= DIGITS_MAX && digits <= INT64_MAX ? ROW_ADDED : ROW_NOT_PLAIN;
    }
    if (numbers == NUMBERS_WHOLE) {
        return ROW_NOT_PLAIN;
    }
    if (*at == (numbers == NUMBERS_WITH_COMMA ? ',' : '.')) {
        at++;
        count += scale = read_digits(&at, end, &digits);
    }
    if (at < end && (*at | 0x20) == 'e') {
        at++;
        int is_small = read_sign(&at, end), length = read_digits(&at, end, &exponent);
        if (length == 0 || length > 4) {
            return ROW_NOT_PLAIN;
        }
        scale += is_small ? (int)exponent : -(int)exponent;
    }
    if (count == 0 || at < end) {
        return ROW_NOT_PLAIN;
    }
    double value;
    if (count <= DIGITS_MAX && digits <= (uint64_t)1 << 53 && abs(scale) <= EXACT_POWER_MAX) {
        value = scale < 0 ? (double)digits * powers[-scale] : (double)digits / powers[scale];
    }
    else if (count <= DIGITS_MAX && digits && 0 <= scale && scale <= POWER_OF_5_MAX) {
        value = divide_exactly(digits, scale);
    }
    else {
        return numbers == NUMBERS_WITH_COMMA ? ROW_NOT_PLAIN : parse_with_python(start, end, number);
    }
    *number = float_cell(is_negative ? -value : value);
    return ROW_ADDED;
}

RowEnd
parse_number(const char *start, const char *end, Cell *number)
{
    return parse_marked_number(start, end, NUMBERS_WITH_POINT, number);
}

/* Encode a cell and append it to ``cells->words``. */
static inline RowEnd
encode(Cells *cells, const Cell *cell)
{
    size_t words_needed = cells->word_count + 2 + (cell->kind == CELL_TEXT ? (size_t)cell->length / 8 : 0);
    if (words_needed > UINT32_MAX) {
        return ROW_NOT_PLAIN;
    }
    if (reserve(&cells->words, &cells->word_capacity, words_needed, sizeof(uint64_t)) < 0) {
        return ROW_FAILED;
    }
    uint64_t *words = cells->words + cells->word_count;
    if (cell->kind != CELL_TEXT) {
        words[0] = (uint64_t)cell->kind;
        words[1] = cell->bits;
        cells->word_count += 2;
        return ROW_ADDED;
    }
    char *out = (char *)(words + 1);
    Py_ssize_t length = cell->length;
    if (cell->unescape == NULL) {
        words[1 + length / 8] = 0;
        memcpy(out, cell->text, (size_t)length);
    }
    else if ((length = cell->unescape(cell->text, length, out)) < 0) {
        return ROW_NOT_PLAIN;
    }
    else {
        memset(out + length, 0, (size_t)(8 - length % 8));
    }
    words[0] = CELL_TEXT | (uint64_t)length << 8;
    cells->word_count += encoded_words(words[0]);
    return ROW_ADDED;
}

/* Reserve space for the next row's values, and return a pointer to it. Return NULL with an exception set on failure. */
static inline Row *
next_rows(Cells *cells)
{
    int failed = reserve(&cells->rows, &cells->row_capacity, cells->row_count + (size_t)cells->width, sizeof(Row)) < 0;
    return failed ? NULL : cells->rows + cells->row_count;
}

static inline RowEnd
put_cell(Cells *cells, const Cell *cell, Row *row)
{
    RowEnd end = ROW_ADDED;
    Cell value = {.kind = cell->kind, .bits = cell->bits};
    if (cell->kind == CELL_TEXT && cells->is_number) {
        end = parse_marked_number(cell->text, cell->text + cell->length, cells->is_number, &value);
    }
    else if (cell->kind == CELL_TEXT) {
        value.bits = cells->word_count;
        end = encode(cells, cell);
    }
    else if (cell->kind == CELL_NULL && cells->is_number) {
        end = ROW_NOT_PLAIN;
    }
    *row = (Row){.bits = value.bits, .kind = (uint8_t)value.kind};
    return end;
}

RowEnd
add_row(Cells *cells, const Cell *wanted)
{
    Row *rows = next_rows(cells);
    if (rows == NULL) {
        return ROW_FAILED;
    }
    RowEnd end = ROW_ADDED;
    *rows = (Row){.bits = 1, .kind = CELL_INT};
    for (int field = cells->keys; field < cells->fields && end == ROW_ADDED; field++) {
        end = put_cell(cells, &wanted[field], &rows[field - cells->keys]);
    }
    size_t key_at = cells->word_count;
    uint32_t *known_key = cells->keys == 1 && end == ROW_ADDED ? wanted->known_key : NULL;
    if (known_key != NULL && *known_key) {
        rows->key_at = *known_key - 1;
        rows->key_words = (uint32_t)encoded_words(cells->words[rows->key_at]);
        cells->row_count += (size_t)cells->width;
        return ROW_ADDED;
    }
    for (int key = 0; key < cells->keys && end == ROW_ADDED; key++) {
        int is_nan = wanted[key].kind == CELL_FLOAT && isnan(float_of(wanted[key].bits));
        end = is_nan ? ROW_NOT_PLAIN : encode(cells, &wanted[key]);
    }
    if (cells->keys == 0 && end == ROW_ADDED) {
        end = encode(cells, &(Cell){.kind = CELL_NULL});
    }
    if (known_key != NULL && end == ROW_ADDED) {
        *known_key = (uint32_t)key_at + 1;
    }
    rows->key_at = (uint32_t)key_at;
    rows->key_words = (uint32_t)(cells->word_count - key_at);
    cells->row_count += end == ROW_ADDED ? (size_t)cells->width : 0;
    return end;
}

RowEnd
add_empty_row(Cells *cells)
{
    Row *rows = next_rows(cells);
    if (rows == NULL) {
        return ROW_FAILED;
    }
    *rows = (Row){0};
    cells->row_count += (size_t)cells->width;
    return ROW_ADDED;
}

Cells *
new_cells(PyObject *module, PyObject *fields, int keys, int is_number)
{
    Py_ssize_t count = PyTuple_GET_SIZE(fields);
    if (count > FIELDS_MAX || count < 1 || keys < 0 || keys > count) {
        PyErr_SetString(PyExc_ValueError, "the fields are keys and then values, at least one and not too many");
        return NULL;
    }
    PyTypeObject *type = (PyTypeObject *)PyObject_GetAttrString(module, "Cells");
    Cells *cells = type == NULL ? NULL : (Cells *)type->tp_alloc(type, 0);
    Py_XDECREF(type);
    if (cells != NULL) {
        cells->fields = (int)count;
        cells->keys = keys;
        cells->width = Py_MAX(1, (int)count - keys);
        cells->is_number = is_number;
    }
    return cells;
}

int
is_cells(PyObject *module, PyObject *object)
{
    PyObject *type = PyObject_GetAttrString(module, "Cells");
    int is_right = type != NULL && Py_IS_TYPE(object, (PyTypeObject *)type);
    if (type != NULL && !is_right) {
        PyErr_SetString(PyExc_TypeError, "expected the Cells of a scanner");
    }
    Py_XDECREF(type);
    return is_right;
}

const char *
scan_end(const Py_buffer *data, Py_ssize_t start)
{
    if (start < 0 || start > data->len) {
        PyErr_SetString(PyExc_ValueError, "the start is outside of the text");
        return NULL;
    }
    return (const char *)data->buf + (data->len > SCANNED_BYTES_MAX ? start : data->len);
}

PyObject *
scan_result(Cells *cells, RowEnd end, Py_ssize_t position)
{
    PyObject *result = end == ROW_FAILED ? NULL : Py_BuildValue("On", cells, position);
    Py_XDECREF(cells);
    return result;
}

static void
cells_dealloc(Cells *cells)
{
    PyTypeObject *type = Py_TYPE(cells);
    PyMem_RawFree(cells->rows);
    PyMem_RawFree(cells->words);
    type->tp_free(cells);
    Py_DECREF(type);
}

static Py_ssize_t
cells_length(Cells *cells)
{
    return (Py_ssize_t)cells->row_count / cells->width;
}

static PyType_Slot slots[] = {{Py_tp_dealloc, cells_dealloc}, {Py_sq_length, cells_length}, {0, NULL}};

static PyType_Spec spec = {
    .name = "map_reduce._kernel.Cells",
    .basicsize = sizeof(Cells),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .slots = slots,
};

int
add_cells_type(PyObject *module)
{
    return add_type(module, &spec);
}
