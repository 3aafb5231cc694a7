/* The wanted cells of many rows, as maps.fields would pick them, but without a Python object for any.
 *
 *     lines, CSV, JSON, Arrow ─▶ a scanner (scan_*.c) ─▶ Cells ─▶ ColumnGroups (column_groups.c)
 *
 * A scanner takes rows as long as they are plain, and returns where it has stopped. Python reads the next rows in
 * the ordinary way, with all its rules and messages.
 *
 * Keys and texts are *encoded* as words of 64 bits, so that they can be hashed and compared word by word. Each cell
 * has a word with its kind and the length of its text, followed by its number, or by its UTF-8 padded with zeros.
 */

#ifndef MAP_REDUCE_CELLS_H
#define MAP_REDUCE_CELLS_H

#include "support.h"

/* The kinds of cells; readers/columns/cells.py has the same numbers. From CELL_CODED on, a cell is an int that
 * stands for another value, such as a date, and has the same order. Python makes these values. */
enum {
    CELL_INT,
    CELL_FLOAT,
    CELL_TEXT,
    CELL_NULL,
    CELL_BOOL,
    CELL_CODED = 8,
    CELL_DATE = CELL_CODED, /* days since 1970 */
    CELL_SECONDS,           /* a datetime, in seconds since then */
    CELL_DECIMAL = 128, /* plus the number of decimal places; the int counts units of the last place */
    CELL_KINDS = 256,
};

/* Which texts are read as numbers; readers/columns/cells.py has the same. 0: the value need not be a number. */
enum { NUMBERS_WITH_POINT = 1, NUMBERS_WITH_COMMA, NUMBERS_WHOLE };

#define FIELDS_MAX 16
#define SCANNED_BYTES_MAX ((Py_ssize_t)1 << 27) /* so that positions in words fit in 32 bits */

/* Writes a text without its escapes, which makes it no longer. Returns its length; -1 if it is not plain. */
typedef Py_ssize_t (*Unescape)(const char *text, Py_ssize_t length, char *out);

/* A cell as a scanner finds it. */
typedef struct {
    int kind;
    uint64_t bits; /* of an int or a float */
    const char *text;
    Py_ssize_t length;
    Unescape unescape; /* NULL: the text has no escapes */
    uint32_t *known_key; /* NULL, or a place that equal cells share: 0, or 1 + the position of their key in the words */
} Cell;

/* A row has one of these for each of its values. */
typedef struct {
    uint64_t bits;              /* of the value; for a text, its position in the words */
    uint32_t key_at, key_words; /* no words: the row gives no pair */
    uint8_t kind;               /* of the value */
} Row;

typedef struct {
    PyObject_HEAD
    Row *rows;
    uint64_t *words;
    size_t row_count, row_room, word_count, word_room;
    int fields, keys; /* how many cells of a row are wanted, and how many of them make the key */
    int width;        /* how many values a row has; row_count counts each */
    int is_number;    /* 0, or which numbers the values can be */
} Cells;

/* The outcome of adding a row. ROW_FAILED: an exception. */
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

/* How many words an encoded cell has, given the first. */
static inline size_t
encoded_words(uint64_t head)
{
    return (head & 0xff) == CELL_TEXT ? 1 + ((head >> 8) + 7) / 8 : 2;
}

/* Let an array have room for ``count`` items. -1: an exception, and the array is unchanged. */
int grow_array(void *array, size_t *room, size_t count, size_t item_bytes);

static inline int
reserve(void *array, size_t *room, size_t count, size_t item_bytes)
{
    return count <= *room ? 0 : grow_array(array, room, count, item_bytes);
}

/* Empty cells for the tuple of ``fields``, of which the first ``keys`` make the key; the others are values. Without
 * values, there is the value 1. Without keys, the key is None. NULL: an exception. */
Cells *new_cells(PyObject *module, PyObject *fields, int keys, int is_number);

/* Add a row with its wanted cells. */
RowEnd add_row(Cells *cells, const Cell *wanted);

/* Add a row that gives no pair. */
RowEnd add_empty_row(Cells *cells);

/* Return ``(cells, position)``, or NULL after ROW_FAILED. Takes the reference to the cells. */
PyObject *scan_result(Cells *cells, RowEnd end, Py_ssize_t position);

/* Check where a scan of a text begins, and return where it must end. NULL: an exception. */
const char *scan_end(const Py_buffer *data, Py_ssize_t start);

/* Read an int of 64 bits or a finite float, as int() and float() do: only digits, with a sign, point or exponent. */
RowEnd parse_number(const char *at, const char *end, Cell *number);

/* Whether this is a Cells. 0: an exception. */
int is_cells(PyObject *module, PyObject *object);

/* Add the type to the module. -1: an exception. */
int add_cells_type(PyObject *module);

#endif
