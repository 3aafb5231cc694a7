/* The selected cells of many rows, as maps.fields would select them, stored without creating Python objects.
 *
 *     lines, CSV, JSON, Arrow, pairs ─▶ a scanner (scan_*.c) ─▶ Cells ─▶ ColumnGroups (column_groups.c)
 *
 * A scanner consumes rows until it finds one that is not plain (supported by the fast path), and returns that
 * position. The regular Python reader then handles the next rows, with all its rules and error messages.
 *
 * Keys and strings are *encoded* as 64-bit words, so that they can be hashed and compared word by word. An encoded
 * cell starts with a header word that holds its kind and string length. The header is followed by the number, or by
 * the zero-padded UTF-8 bytes.
 */

#ifndef MAP_REDUCE_CELLS_H
#define MAP_REDUCE_CELLS_H

#include "support.h"

/* Cell kinds. The numbers must match readers/columns/cells.py. For kinds from CELL_CODED up, the cell is an
 * order-preserving integer code for another value, such as a date. Python code decodes these values. */
enum {
    CELL_INT,
    CELL_FLOAT,
    CELL_TEXT,
    CELL_NULL,
    CELL_BOOL,
    CELL_CODED = 8,
    CELL_DATE = CELL_CODED, /* days since 1970 */
    CELL_SECONDS,           /* a datetime, in seconds since 1970 */
    CELL_DECIMAL = 128,     /* add the number of decimal places; the cell holds the unscaled integer */
    CELL_KINDS = 256,
};

/* Accepted number formats, which must match readers/columns/cells.py. 0 means that values need not be numbers. */
enum { NUMBERS_WITH_POINT = 1, NUMBERS_WITH_COMMA, NUMBERS_WHOLE };

#define FIELDS_MAX 16
#define SCANNED_BYTES_MAX ((Py_ssize_t)1 << 27) /* keeps offsets into the words array within 32 bits */

/* Callback that writes an unescaped copy of a string, which is never longer than the input. It returns the new
 * length, or -1 if the fast path does not support the string. */
typedef Py_ssize_t (*Unescape)(const char *text, Py_ssize_t length, char *out);

/* A cell that a scanner has located, before encoding. */
typedef struct {
    int kind;
    uint64_t bits; /* bit pattern of an integer or a double */
    const char *text;
    Py_ssize_t length;
    Unescape unescape; /* NULL if the string has no escapes */
    /* Optional cache slot that equal cells share. It holds 1 + the offset of their encoded key, or 0 if the key has
     * not been encoded yet. */
    uint32_t *known_key;
} Cell;

/* One value of a row. A row with several values has several consecutive entries. */
typedef struct {
    uint64_t bits;              /* the value; for a string, its offset in the words array */
    uint32_t key_at, key_words; /* offset and length of the key; length 0 if the row produces no pair */
    uint8_t kind;               /* cell kind of the value */
} Row;

typedef struct {
    PyObject_HEAD
    Row *rows;
    uint64_t *words;
    size_t row_count, row_capacity, word_count, word_capacity;
    int fields, keys; /* number of selected cells per row, and how many of them form the key */
    int width;        /* values per row; row_count counts values, not rows */
    int is_number;    /* accepted number format (NUMBERS_*), or 0 if values need not be numbers */
} Cells;

/* Outcome of adding a row. ROW_NOT_PLAIN leaves the row to Python, and ROW_FAILED means that an exception is set. */
typedef enum { ROW_ADDED, ROW_NOT_PLAIN, ROW_FAILED } RowEnd;

static inline Cell
text_cell(const char *text, Py_ssize_t length, Unescape unescape)
{
    return (Cell){.kind = CELL_TEXT, .text = text, .length = length, .unescape = unescape};
}

static inline double
float_of(uint64_t bits)
{
    double number;
    memcpy(&number, &bits, sizeof number);
    return number;
}

static inline Cell
float_cell(double number)
{
    Cell cell = {.kind = CELL_FLOAT};
    memcpy(&cell.bits, &number, sizeof number);
    return cell;
}

/* Return the length in words of an encoded cell, given its header word. */
static inline size_t
encoded_words(uint64_t head)
{
    return (head & 0xff) == CELL_TEXT ? 1 + ((head >> 8) + 7) / 8 : 2;
}

/* Grow an array to hold at least ``count`` items. On failure, return -1 with an exception set and leave the array
 * unchanged. */
int grow_array(void *array, size_t *capacity, size_t count, size_t item_bytes);

static inline int
reserve(void *array, size_t *capacity, size_t count, size_t item_bytes)
{
    return count <= *capacity ? 0 : grow_array(array, capacity, count, item_bytes);
}

/* Create an empty Cells object for the tuple ``fields``. The first ``keys`` fields form the key, and the rest are
 * values. Without value fields, the value is 1. Without key fields, the key is None. Return NULL with an exception
 * set on failure. */
Cells *new_cells(PyObject *module, PyObject *fields, int keys, int is_number);

/* Append a row, given its selected cells. */
RowEnd add_row(Cells *cells, const Cell *wanted);

/* Append a row that produces no key-value pair. */
RowEnd add_empty_row(Cells *cells);

/* Return ``(cells, position)``, or NULL if ``end`` is ROW_FAILED. Steals the reference to ``cells``. */
PyObject *scan_result(Cells *cells, RowEnd end, Py_ssize_t position);

/* Validate a scan's start offset, and return where the scan must stop. Return NULL with an exception set on failure. */
const char *scan_end(const Py_buffer *data, Py_ssize_t start);

/* Parse a 64-bit integer or a finite float, with the same result as int() or float(). Only digits with an optional
 * sign, decimal point and exponent are accepted. */
RowEnd parse_number(const char *at, const char *end, Cell *number);

/* Return 1 if the object is a Cells instance, or 0 with an exception set. */
int is_cells(PyObject *module, PyObject *object);

/* Add the Cells type to the module. Return -1 with an exception set on failure. */
int add_cells_type(PyObject *module);

#endif
