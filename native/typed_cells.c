/* See typed_cells.h. */

#include "typed_cells.h"
#include "dates.h"

#define WHOLE_DIGITS_MAX 15 /* longer numbers may be ids, and would lose digits as floats */
#define DIGITS_MAX 18       /* this many digits always fit in an int64_t */
#define FLOAT_BYTES_MAX 48

static inline int
is_digit(char character)
{
    return (unsigned char)(character - '0') < 10;
}

static inline int
has_text(const Cell *cell, const char *text)
{
    return (size_t)cell->length == strlen(text) && memcmp(cell->text, text, strlen(text)) == 0;
}

static inline RowEnd
set_cell(Cell *cell, int kind, int64_t number)
{
    *cell = (Cell){.kind = kind, .bits = (uint64_t)number};
    return ROW_ADDED;
}

/* Parse a number that has no leading zeros, with an optional minus sign and fractional part. */
static RowEnd
read_number(Cell *cell, char type, char mark)
{
    const char *start = cell->text, *end = start + cell->length, *first = start + (*start == '-'), *at = first;
    uint64_t digits = 0;
    for (; at < end && is_digit(*at); at++) {
        digits = 10 * digits + (uint64_t)(*at - '0');
    }
    const char *point = at;
    if (type != 'i' && mark != ' ' && end - at > 1 && *at == mark) {
        for (at++; at < end && is_digit(*at); at++) {
            digits = 10 * digits + (uint64_t)(*at - '0');
        }
    }
    Py_ssize_t whole = point - first, scale = at > point ? at - point - 1 : 0;
    int is_negative = first > start;
    if (at < end || whole == 0 || whole > WHOLE_DIGITS_MAX || (whole > 1 && *first == '0') ||
        (is_negative && !digits)) {
        return ROW_NOT_PLAIN;
    }
    if (type == 'f' && scale) {
        char text[FLOAT_BYTES_MAX];
        if (mark == '.' || cell->length > FLOAT_BYTES_MAX) {
            return parse_number(start, end, cell);
        }
        memcpy(text, start, (size_t)cell->length);
        text[point - start] = '.';
        return parse_number(text, text + cell->length, cell);
    }
    if (whole + scale > DIGITS_MAX) {
        return ROW_NOT_PLAIN;
    }
    int64_t number = is_negative ? -(int64_t)digits : (int64_t)digits;
    if (type == 'f') {
        *cell = float_cell((double)number);
        return ROW_ADDED;
    }
    return set_cell(cell, type == 'i' ? CELL_INT : CELL_DECIMAL + (int)scale, number);
}

/* Parse two decimal digits. Return -1 if they are not digits, or if the number is greater than ``maximum``. */
static inline int
two_digits(const char *at, int maximum)
{
    int number = is_digit(at[0]) && is_digit(at[1]) ? 10 * (at[0] - '0') + at[1] - '0' : -1;
    return number <= maximum ? number : -1;
}

/* Parse a date such as 2026-12-31, or a datetime such as 2026-12-31 23:59:00 if ``has_clock`` is set. */
static RowEnd
read_time(Cell *cell, int has_clock)
{
    static const int days_before[] = {0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334, 365};
    const char *at = cell->text;
    if (cell->length != (has_clock ? 19 : 10) || at[4] != '-' || at[7] != '-') {
        return ROW_NOT_PLAIN;
    }
    int century = two_digits(at, 99), rest = two_digits(at + 2, 99), year = 100 * century + rest;
    int month = two_digits(at + 5, 12), day = two_digits(at + 8, 31), is_leap = (rest ? rest : century) % 4 == 0;
    if (century < 0 || rest < 0 || year == 0 || month < 1 || day < 1 ||
        day > days_before[month] - days_before[month - 1] + (is_leap && month == 2)) {
        return ROW_NOT_PLAIN;
    }
    int years = year - 1, days_to_1970 = 719163;
    int64_t days = 365 * years + years / 4 - years / 100 + years / 400 + days_before[month - 1] +
                   (is_leap && month > 2) + day - days_to_1970;
    if (!has_clock) {
        return set_cell(cell, CELL_DATE, days);
    }
    int hour = two_digits(at + 11, 23), minute = two_digits(at + 14, 59), second = two_digits(at + 17, 59);
    if ((at[10] != ' ' && at[10] != 'T') || at[13] != ':' || at[16] != ':' || hour < 0 || minute < 0 || second < 0) {
        return ROW_NOT_PLAIN;
    }
    return set_cell(cell, CELL_SECONDS, ((days * 24 + hour) * 60 + minute) * 60 + second);
}

static RowEnd
read_bool(Cell *cell)
{
    int is_true = has_text(cell, "true") || has_text(cell, "True") || has_text(cell, "TRUE");
    int is_false = has_text(cell, "false") || has_text(cell, "False") || has_text(cell, "FALSE");
    return is_true || is_false ? set_cell(cell, CELL_BOOL, is_true) : ROW_NOT_PLAIN;
}

RowEnd
read_typed(Cell *cell, char type, char mark)
{
    if (type == ' ' || (type == 's' && cell->length)) {
        return ROW_ADDED;
    }
    if (!cell->length || has_text(cell, "NA") || has_text(cell, "NULL") || has_text(cell, "null") ||
        has_text(cell, "\\N")) {
        return set_cell(cell, CELL_NULL, 0);
    }
    if (type == 'd' || type == 't') {
        return read_time(cell, type == 't');
    }
    return type == 'b' ? read_bool(cell) : read_number(cell, type, mark);
}

/* Convert a str to a value of the column's type. Return NULL with an exception set on failure, or without one if the
 * cell must be converted in Python. */
static PyObject *
convert_cell(PyObject *string, char type, char mark)
{
    if (!PyUnicode_CheckExact(string) || !PyUnicode_IS_COMPACT_ASCII(string)) {
        return NULL;
    }
    const char *text = PyUnicode_DATA(string);
    Cell cell = text_cell(text, PyUnicode_GET_LENGTH(string), NULL);
    if (read_typed(&cell, type, mark) != ROW_ADDED) {
        return NULL;
    }
    switch (cell.kind) {
    case CELL_NULL:
        return Py_NewRef(Py_None);
    case CELL_INT:
        return PyLong_FromLongLong((int64_t)cell.bits);
    case CELL_FLOAT:
        return PyFloat_FromDouble(float_of(cell.bits));
    case CELL_BOOL:
        return PyBool_FromLong(cell.bits != 0);
    case CELL_DATE:
    case CELL_SECONDS:
        return parse_iso_date(text, cell.kind == CELL_SECONDS);
    default:
        return NULL;
    }
}

static PyObject *
read_cells(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *strings;
    int type, mark;
    if (!PyArg_ParseTuple(args, "O!CC", &PyList_Type, &strings, &type, &mark)) {
        return NULL;
    }
    /* Creating the list can trigger garbage collection, but the loop cannot, so no Python code can modify
     * ``strings`` during the loop. */
    PyObject *values = PyList_New(0);
    for (Py_ssize_t at = 0; values != NULL && at < PyList_GET_SIZE(strings); at++) {
        PyObject *value = convert_cell(PyList_GET_ITEM(strings, at), (char)type, (char)mark);
        if (value == NULL || PyList_Append(values, value) < 0) {
            Py_CLEAR(values);
        }
        Py_XDECREF(value);
    }
    return values == NULL && !PyErr_Occurred() ? Py_NewRef(Py_None) : values;
}

static PyMethodDef functions[] = {
    {"read_cells", read_cells, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

int
add_typed_cell_functions(PyObject *module)
{
    return PyModule_AddFunctions(module, functions);
}
