/* Built-in map functions that count the words or lines of a text in a Table.
 *
 * map_reduce/maps.py has equivalent functions for one line at a time, and documents their results. The C versions
 * receive the bytes of many lines, and create no objects for ASCII lines, their words or their pairs.
 *
 *     text │ ASCII lines ──────────▶ words or lines, in place ───────────▶ table
 *          │ other lines ──────────▶ str ─▶ str.split() ─▶ each part ────▶ table
 *
 * These functions stop at invalid UTF-8. The caller then discards the table and maps the same lines in Python, which
 * encounters the same error and reports it. No rule is therefore implemented in both languages.
 */

#include "maps.h"

#include "words.h"

/* Outcome of adding text to a table: everything was added (DONE), Python must map the text (NEEDS_PYTHON), or an
 * exception is set (FAILED). */
typedef enum { DONE, NEEDS_PYTHON, FAILED } End;

/* Options that determine which parts of each line are counted. */
typedef struct {
    int splits;       /* whether to count words instead of whole lines */
    int lowers;       /* whether to lowercase non-ASCII lines; ASCII letters are already lowercase */
    const char *from; /* start of the input buffer */
} Wanted;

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
put(Table *table, const char *key, size_t bytes, const char *from)
{
    stage(table, key, bytes, from, 1, 1);
    return table->staged == GROUP ? add_group(table) : DONE;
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
        End ended = put(table, word, (size_t)(at - word), from);
        if (ended != DONE) {
            return ended;
        }
    }
}

static End
add_ascii(Table *table, const char *at, const char *end, const Wanted *wanted)
{
    if (wanted->splits) {
        return add_words(table, at, end, wanted->from);
    }
    End ended = DONE;
    while (at < end && ended == DONE) {
        const char *next, *stop = line_end(at, end, &next);
        ended = put(table, at, (size_t)(stop - at), wanted->from);
        at = next;
    }
    return ended;
}

static End
add_str(Table *table, PyObject *key)
{
    stage_text(table, key, 1);
    return table->staged == GROUP ? add_group(table) : DONE;
}

/* Count a line that contains non-ASCII characters, or its words. */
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
    if (!wanted->splits) {
        ended = add_str(table, line);
    }
    else if ((parts = PyUnicode_Split(line, NULL, -1)) == NULL) {
        ended = FAILED;
    }
    for (Py_ssize_t part = 0; parts != NULL && part < PyList_GET_SIZE(parts) && ended == DONE; part++) {
        ended = add_str(table, PyList_GET_ITEM(parts, part));
    }
    if (ended == DONE) {
        /* Flush the staged keys now, because they point into strings that are freed below. */
        ended = add_group(table);
    }
    table->staged = 0;
    Py_XDECREF(parts);
    Py_DECREF(line);
    return ended;
}

static End
add_text(Table *table, const char *at, const char *end, const Wanted *wanted)
{
    End ended = DONE;
    while (at < end && ended == DONE) {
        const char *other = first_other(at, end), *line = other;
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
    Wanted wanted = {.splits = 1};
    if (!PyArg_ParseTuple(args, "OOp", &table, &text, &wanted.lowers)) {
        return NULL;
    }
    return add_to(module, table, text, &wanted);
}

static PyObject *
whole_lines(PyObject *module, PyObject *args)
{
    PyObject *table, *text;
    Wanted wanted = {0};
    return PyArg_ParseTuple(args, "OO", &table, &text) ? add_to(module, table, text, &wanted) : NULL;
}

#define SEARCH_BLOCK_BYTES 128

/* Return the offset of the first occurrence of ``text`` in data[start:size], or -1. Comparing only the first and
 * last byte rules out most positions, and compilers vectorise that loop. */
static Py_ssize_t
find_substring(const char *text, Py_ssize_t length, const char *data, Py_ssize_t start, Py_ssize_t size)
{
    const char first = text[0], last = text[length - 1];
    for (Py_ssize_t at = start; at <= size - length; at += SEARCH_BLOCK_BYTES) {
        const char *starts = data + at, *ends = starts + length - 1;
        Py_ssize_t candidates = size - length + 1 - at;
        if (candidates >= SEARCH_BLOCK_BYTES) {
            candidates = SEARCH_BLOCK_BYTES;
            char any_match = 0;
            for (int offset = 0; offset < SEARCH_BLOCK_BYTES; offset++) {
                any_match |= (char)((starts[offset] == first) & (ends[offset] == last));
            }
            if (!any_match) {
                continue;
            }
        }
        for (Py_ssize_t offset = 0; offset < candidates; offset++) {
            if (starts[offset] == first && ends[offset] == last && !memcmp(starts + offset, text, (size_t)length)) {
                return at + offset;
            }
        }
    }
    return -1;
}

static PyObject *
find(PyObject *Py_UNUSED(module), PyObject *args)
{
    Py_buffer data, text;
    Py_ssize_t start, offset = -1;
    if (!PyArg_ParseTuple(args, "y*y*n", &data, &text, &start)) {
        return NULL;
    }
    if (text.len < 1 || start < 0) {
        PyErr_SetString(PyExc_ValueError, "the text is not empty, and start is not negative");
    }
    else {
        Py_BEGIN_ALLOW_THREADS
        offset = find_substring(text.buf, text.len, data.buf, start, data.len);
        Py_END_ALLOW_THREADS
    }
    PyBuffer_Release(&data);
    PyBuffer_Release(&text);
    return PyErr_Occurred() ? NULL : PyLong_FromSsize_t(offset);
}

static PyMethodDef functions[] = {
    {"add_words", words, METH_VARARGS, NULL},
    {"add_whole_lines", whole_lines, METH_VARARGS, NULL},
    {"find", find, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

int
add_maps(PyObject *module)
{
    return PyModule_AddFunctions(module, functions);
}
