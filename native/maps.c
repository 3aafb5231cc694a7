/* Ready-made map functions that add the words or fields of a text to a table.
 *
 * map_reduce/maps.py has the same functions for one line at a time, and documents their results. Here they
 * get the bytes of many lines, and create no object for a line, a word or a pair.
 *
 *     text │ ASCII lines ──────────▶ words or fields, in place ──────────▶ table
 *          │ other lines ──────────▶ str ─▶ str.split() ─▶ each part ────▶ table
 *
 * They stop at anything unusual: bytes that are not UTF-8, a line without the field, a number that is not just
 * digits, or a sum that would exceed 64 bits. The caller then discards the table and maps these lines in Python,
 * which meets the same problem and reports it. So no rule is written in two languages.
 */

#include "maps.h"

/* The outcome of a step. DONE: all was added; NEEDS_PYTHON: Python must map the text; FAILED: an exception. */
typedef enum { DONE, NEEDS_PYTHON, FAILED } End;

/* Which parts of each line are used. Fields are counted from 1. */
typedef struct {
    Py_ssize_t field;    /* the field that is the key; 0: the whole line; ALL: each field */
    Py_ssize_t number;   /* of the field that is the value; 0: it is 1 */
    PyObject *separator; /* between fields; NULL: any white space */
    int letter;          /* the separator, if it is one ASCII letter; else -1 */
    int lowers;          /* non-ASCII text is to be made lower case, as ASCII text has been */
    const char *from;    /* where the text begins */
} Wanted;

#define ALL (-1)
#define DIGITS_MAX 18 /* as many as always fit in 64 bits */

static End
add_group(Table *table)
{
    int staged = table->staged, added = add_staged(table);
    if (added < 0) {
        PyErr_NoMemory();
        return FAILED;
    }
    return added == staged ? DONE : NEEDS_PYTHON;
}

static inline End
put(Table *table, const char *key, size_t bytes, const char *from, int64_t value)
{
    stage(table, key, bytes, from, 1, table->counts ? 1 : value);
    return table->staged == GROUP ? add_group(table) : DONE;
}

/* As str.isspace() has it. */
static inline int
is_space(char letter)
{
    unsigned char code = (unsigned char)letter;
    return (unsigned char)(code - '\t') <= '\r' - '\t' || (unsigned char)(code - 28) <= ' ' - 28;
}

/* Where the word ends: eight bytes at a time, as few words have more. */
static inline const char *
word_end(const char *at, const char *end)
{
#if __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__
    while (end - at >= 8) {
        const uint64_t each = 0x0101010101010101u, high = 0x80 * each;
        uint64_t low = ~((read_8(at) | high) - '!' * each) & high; /* in each byte below '!' */
        if (low) {
            at += __builtin_ctzll(low) / 8;
            if (is_space(*at)) {
                return at;
            }
            at++;
        }
        else {
            at += 8;
        }
    }
#endif
    while (at < end && !is_space(*at)) {
        at++;
    }
    return at;
}

static End
add_words(Table *table, const char *at, const char *end, const char *from)
{
    for (;;) {
        while (at < end && is_space(*at)) {
            at++;
        }
        if (at == end) {
            return DONE;
        }
        const char *word = at;
        at = word_end(at, end);
        End ended = put(table, word, (size_t)(at - word), from, 1);
        if (ended != DONE) {
            return ended;
        }
    }
}

typedef struct {
    const char *at, *end;
} Part;

/* Find the next field of a line from *at on, and return whether there is one. *at advances to the field after it,
 * or becomes NULL at the end of the line. */
static inline int
next_part(const char **at, const char *end, int letter, Part *part)
{
    const char *from = *at;
    if (from == NULL) {
        return 0;
    }
    if (letter >= 0) {
        const char *stop = memchr(from, letter, (size_t)(end - from));
        *part = (Part){from, stop == NULL ? end : stop};
        *at = stop == NULL ? NULL : stop + 1;
        return 1;
    }
    while (from < end && is_space(*from)) {
        from++;
    }
    const char *to = word_end(from, end);
    *part = (Part){from, to};
    *at = to;
    return to > from;
}

/* Whether it is a plain number, which becomes *value. */
static int
is_number(Part part, int64_t *value)
{
    if (part.at == part.end || part.end - part.at > DIGITS_MAX) {
        return 0;
    }
    *value = 0;
    for (; part.at < part.end; part.at++) {
        if (*part.at < '0' || *part.at > '9') {
            return 0;
        }
        *value = 10 * *value + (*part.at - '0');
    }
    return 1;
}

static End
add_line(Table *table, const char *at, const char *end, const Wanted *wanted)
{
    if (wanted->field == 0) {
        return put(table, at, (size_t)(end - at), wanted->from, 1);
    }
    if (at == end) {
        return DONE;
    }
    Part part = {NULL, NULL}, key = part;
    int64_t value = 1;
    Py_ssize_t last = wanted->field > wanted->number ? wanted->field : wanted->number;
    for (Py_ssize_t number = 1; number <= last; number++) {
        if (!next_part(&at, end, wanted->letter, &part)) {
            return number == 1 ? DONE : NEEDS_PYTHON; /* there is nothing but white space, or too little */
        }
        if (number == wanted->field) {
            key = part;
        }
        if (number == wanted->number && !is_number(part, &value)) {
            return NEEDS_PYTHON;
        }
    }
    return put(table, key.at, (size_t)(key.end - key.at), wanted->from, value);
}

/* Where a line ends, and in *next where the one after it begins. */
static inline const char *
line_end(const char *at, const char *end, const char **next)
{
    const char *stop = memchr(at, '\n', (size_t)(end - at));
    if (stop == NULL) {
        return *next = end;
    }
    *next = stop + 1;
    return stop > at && stop[-1] == '\r' ? stop - 1 : stop;
}

static End
add_ascii(Table *table, const char *at, const char *end, const Wanted *wanted)
{
    if (wanted->field == ALL) {
        return add_words(table, at, end, wanted->from);
    }
    End ended = DONE;
    while (at < end && ended == DONE) {
        const char *next, *stop = line_end(at, end, &next);
        ended = add_line(table, at, stop, wanted);
        at = next;
    }
    return ended;
}

static End
add_str(Table *table, PyObject *key, int64_t value)
{
    stage_text(table, key, table->counts ? 1 : value);
    return table->staged == GROUP ? add_group(table) : DONE;
}

static End
add_parts(Table *table, PyObject *parts, const Wanted *wanted)
{
    Py_ssize_t count = PyList_GET_SIZE(parts);
    End ended = DONE;
    if (wanted->field == ALL) {
        for (Py_ssize_t at = 0; at < count && ended == DONE; at++) {
            ended = add_str(table, PyList_GET_ITEM(parts, at), 1);
        }
        return ended;
    }
    if (count == 0) {
        return DONE;
    }
    int64_t value = 1;
    if (count < wanted->field || count < wanted->number) {
        return NEEDS_PYTHON;
    }
    if (wanted->number) {
        PyObject *number = PyList_GET_ITEM(parts, wanted->number - 1);
        const char *text = PyUnicode_DATA(number);
        if (!PyUnicode_IS_ASCII(number) ||
            !is_number((Part){text, text + PyUnicode_GET_LENGTH(number)}, &value)) {
            return NEEDS_PYTHON;
        }
    }
    return add_str(table, PyList_GET_ITEM(parts, wanted->field - 1), value);
}

/* A line that is not ASCII, or whose separator is not one letter of that. */
static End
add_other(Table *table, const char *at, const char *end, const Wanted *wanted)
{
    PyObject *line = PyUnicode_DecodeUTF8(at, end - at, NULL);
    if (line == NULL && PyErr_ExceptionMatches(PyExc_UnicodeDecodeError)) {
        PyErr_Clear();
        return NEEDS_PYTHON;
    }
    if (line != NULL && wanted->lowers) {
        PyObject *lower = PyObject_CallMethod(line, "lower", NULL);
        Py_SETREF(line, lower);
    }
    if (line == NULL) {
        return FAILED;
    }
    PyObject *parts = NULL;
    End ended = DONE;
    if (wanted->field == 0) {
        ended = add_str(table, line, 1);
    }
    else if (PyUnicode_GET_LENGTH(line)) {
        parts = PyUnicode_Split(line, wanted->separator, -1);
        ended = parts == NULL ? FAILED : add_parts(table, parts, wanted);
    }
    if (ended == DONE) {
        ended = add_group(table); /* before what it points to is freed */
    }
    table->staged = 0;
    Py_XDECREF(parts);
    Py_DECREF(line);
    return ended;
}

/* The position of the first byte that is not ASCII. */
static const char *
first_other(const char *at, const char *end)
{
    for (; end - at >= 8; at += 8) {
        if (read_8(at) & 0x8080808080808080u) {
            break;
        }
    }
    while (at < end && (unsigned char)*at < 128) {
        at++;
    }
    return at;
}

static End
add_text(Table *table, const char *at, const char *end, const Wanted *wanted)
{
    int is_plain = wanted->separator == NULL || wanted->letter >= 0;
    End ended = DONE;
    while (at < end && ended == DONE) {
        const char *other = is_plain ? first_other(at, end) : at, *line = other;
        while (other < end && line > at && line[-1] != '\n') {
            line--;
        }
        ended = add_ascii(table, at, line, wanted);
        at = line;
        if (at < end && ended == DONE) {
            const char *stop = line_end(line, end, &at);
            ended = add_other(table, line, stop, wanted);
        }
    }
    return ended == DONE ? add_group(table) : ended;
}

static PyObject *
add_to(PyObject *module, PyObject *arg, PyObject *text, Wanted *wanted)
{
    PyObject *type = PyObject_GetAttrString(module, "Table");
    if (type == NULL) {
        return NULL;
    }
    int is_table = Py_IS_TYPE(arg, (PyTypeObject *)type);
    Py_DECREF(type);
    Py_buffer data;
    if (!is_table) {
        PyErr_SetString(PyExc_TypeError, "the first argument is a Table");
        return NULL;
    }
    if (PyObject_GetBuffer(text, &data, PyBUF_SIMPLE) < 0) {
        return NULL;
    }
    Table *table = (Table *)arg;
    End ended = NEEDS_PYTHON;
    if ((size_t)data.len <= KEY_BYTES_MAX / 4) {
        wanted->from = data.buf;
        ended = add_text(table, data.buf, (const char *)data.buf + data.len, wanted);
        table->staged = 0;
    }
    PyBuffer_Release(&data);
    return ended == FAILED ? NULL : PyBool_FromLong(ended == DONE);
}

static PyObject *
words(PyObject *module, PyObject *args)
{
    PyObject *table, *text;
    Wanted wanted = {.field = ALL, .letter = -1};
    if (!PyArg_ParseTuple(args, "OOp", &table, &text, &wanted.lowers)) {
        return NULL;
    }
    return add_to(module, table, text, &wanted);
}

static PyObject *
fields(PyObject *module, PyObject *args)
{
    PyObject *table, *text, *separator;
    Wanted wanted = {.letter = -1};
    if (!PyArg_ParseTuple(args, "OOnOn", &table, &text, &wanted.field, &separator, &wanted.number)) {
        return NULL;
    }
    if (wanted.field < 0 || wanted.number < 0 ||
        (separator != Py_None && !(PyUnicode_Check(separator) && PyUnicode_GET_LENGTH(separator)))) {
        PyErr_SetString(PyExc_ValueError, "fields are counted from 1, and their separator is a text");
        return NULL;
    }
    if (separator != Py_None) {
        wanted.separator = separator;
        Py_UCS4 letter = PyUnicode_READ_CHAR(separator, 0);
        wanted.letter = PyUnicode_GET_LENGTH(separator) == 1 && letter < 128 ? (int)letter : -1;
    }
    return add_to(module, table, text, &wanted);
}

#define AT_A_TIME 128

/* Where the text begins in data[start:size]; -1: nowhere. Most places are ruled out by its first and last byte, which
 * compilers compare at many places at once. */
static Py_ssize_t
place_of(const char *text, Py_ssize_t length, const char *data, Py_ssize_t start, Py_ssize_t size)
{
    const char first = text[0], last = text[length - 1];
    for (Py_ssize_t at = start; at <= size - length; at += AT_A_TIME) {
        const char *begins = data + at, *ends = begins + length - 1;
        Py_ssize_t places = size - length + 1 - at;
        if (places >= AT_A_TIME) {
            places = AT_A_TIME;
            char any_match = 0;
            for (int place = 0; place < AT_A_TIME; place++) {
                any_match |= (char)((begins[place] == first) & (ends[place] == last));
            }
            if (!any_match) {
                continue;
            }
        }
        for (Py_ssize_t place = 0; place < places; place++) {
            if (begins[place] == first && ends[place] == last && !memcmp(begins + place, text, (size_t)length)) {
                return at + place;
            }
        }
    }
    return -1;
}

static PyObject *
find(PyObject *Py_UNUSED(module), PyObject *args)
{
    Py_buffer data, text;
    Py_ssize_t start, place = -1;
    if (!PyArg_ParseTuple(args, "y*y*n", &data, &text, &start)) {
        return NULL;
    }
    if (text.len < 1 || start < 0) {
        PyErr_SetString(PyExc_ValueError, "the text is not empty, and start is not negative");
    }
    else {
        Py_BEGIN_ALLOW_THREADS
        place = place_of(text.buf, text.len, data.buf, start, data.len);
        Py_END_ALLOW_THREADS
    }
    PyBuffer_Release(&data);
    PyBuffer_Release(&text);
    return PyErr_Occurred() ? NULL : PyLong_FromSsize_t(place);
}

static PyMethodDef functions[] = {
    {"add_words", words, METH_VARARGS, NULL},
    {"add_fields", fields, METH_VARARGS, NULL},
    {"find", find, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

int
add_maps(PyObject *module)
{
    return PyModule_AddFunctions(module, functions);
}
