/* See lines.h. */

#include "lines.h"

/* Count line feeds with a simple loop that compilers vectorise. The count for a 240-byte chunk fits in 8-bit SIMD
 * lanes. */
static Py_ssize_t
line_ends(const char *data, Py_ssize_t length)
{
    Py_ssize_t total = 0;
    while (length > 0) {
        Py_ssize_t chunk = length < 240 ? length : 240;
        unsigned char found = 0;
        for (Py_ssize_t at = 0; at < chunk; at++) {
            found += data[at] == '\n';
        }
        total += found;
        data += chunk;
        length -= chunk;
    }
    return total;
}

int
is_ascii(const char *data, Py_ssize_t length)
{
    unsigned char all = 0;
    for (Py_ssize_t at = 0; at < length; at++) {
        all |= (unsigned char)data[at];
    }
    return all < 128;
}

static PyObject *
count_line_ends(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (nargs != 3) {
        PyErr_SetString(PyExc_TypeError, "count_line_ends takes data, start and end");
        return NULL;
    }
    Py_ssize_t start = PyLong_AsSsize_t(args[1]);
    if (start == -1 && PyErr_Occurred()) {
        return NULL;
    }
    Py_ssize_t end = PyLong_AsSsize_t(args[2]);
    if (end == -1 && PyErr_Occurred()) {
        return NULL;
    }
    Py_buffer data;
    if (PyObject_GetBuffer(args[0], &data, PyBUF_SIMPLE) < 0) {
        return NULL;
    }
    Py_ssize_t found = 0;
    if (start < 0 || start > end || end > data.len) {
        PyErr_SetString(PyExc_ValueError, "start and end are not within the data");
        found = -1;
    }
    else {
        Py_BEGIN_ALLOW_THREADS
        found = line_ends((const char *)data.buf + start, end - start);
        Py_END_ALLOW_THREADS
    }
    PyBuffer_Release(&data);
    return found < 0 ? NULL : PyLong_FromSsize_t(found);
}

PyObject *
text_from(const char *data, Py_ssize_t length, int ascii, const char *errors)
{
    if (!ascii && !is_ascii(data, length)) {
        return PyUnicode_DecodeUTF8(data, length, errors);
    }
    PyObject *text = PyUnicode_New(length, 127);
    if (text != NULL) {
        memcpy(PyUnicode_1BYTE_DATA(text), data, (size_t)length);
    }
    return text;
}

/* Return the length of the line at ``*at``, excluding its terminator, and advance ``*at`` to the next line. */
static inline Py_ssize_t
skip_line(const char **at, const char *end)
{
    const char *line = *at, *stop = memchr(line, '\n', (size_t)(end - line));
    if (stop == NULL) {
        *at = end;
        return end - line;
    }
    *at = stop + 1;
    return stop - line - (stop > line && stop[-1] == '\r');
}

static Py_ssize_t
count_lines(const char *data, Py_ssize_t length)
{
    return line_ends(data, length) + (length && data[length - 1] != '\n');
}

static PyObject *
lines_of(PyObject *Py_UNUSED(module), PyObject *arg)
{
    Py_buffer data;
    if (PyObject_GetBuffer(arg, &data, PyBUF_SIMPLE) < 0) {
        return NULL;
    }
    const char *at = data.buf;
    const char *end = at + data.len;
    Py_ssize_t count = count_lines(at, data.len);
    PyObject *lines = PyList_New(count);
    if (lines == NULL) {
        PyBuffer_Release(&data);
        return NULL;
    }
    int ascii = is_ascii(at, data.len);
    for (Py_ssize_t number = 0; number < count; number++) {
        const char *line = at;
        PyObject *text = text_from(line, skip_line(&at, end), ascii, NULL);
        if (text == NULL) {
            Py_CLEAR(lines);
            if (PyErr_ExceptionMatches(PyExc_UnicodeDecodeError)) {
                /* Decode the whole buffer again, so that the error reports an offset in the buffer, not in the line. */
                PyErr_Clear();
                Py_XDECREF(PyUnicode_DecodeUTF8(data.buf, data.len, NULL));
            }
            break;
        }
        PyList_SET_ITEM(lines, number, text);
    }
    PyBuffer_Release(&data);
    return lines;
}

#define STEP 16 /* Python rounds allocations up to a multiple of this size anyway */
#define SIZES 32

typedef struct {
    PyObject_HEAD
    PyObject *data;                 /* bytes */
    const char *line, *after, *end; /* the next line, the line after it, and the end of the data */
    Py_ssize_t length, left;        /* length of the next line, and number of remaining lines */
    PyObject *last[SIZES];          /* latest str of each size class, allocated for the class's maximum length */
} AsciiLines;

/* Return whether a str can be modified in place without other code noticing. CPython makes the same check for ``text
 * += more``. The hash test also excludes interned strings. */
static inline int
is_unshared(PyObject *text)
{
#if PY_VERSION_HEX < 0x030C0000
    if (((PyASCIIObject *)text)->wstr != NULL) {
        return 0;
    }
#endif
    return Py_REFCNT(text) == 1 && ((PyASCIIObject *)text)->hash == -1;
}

/* Locate the next line in advance. The CPU can then overlap the search with the map function, and the length is
 * ready when it is needed. */
static inline void
find_next(AsciiLines *lines)
{
    lines->line = lines->after;
    lines->length = skip_line(&lines->after, lines->end);
}

static PyObject *
ascii_lines_next(AsciiLines *lines)
{
    if (lines->left == 0) {
        return NULL;
    }
    const char *line = lines->line;
    Py_ssize_t length = lines->length;
    lines->left--;
    find_next(lines);
    if (length == 0 || length >= SIZES * STEP) { /* the empty str must remain a singleton */
        return text_from(line, length, 1, NULL);
    }
    PyObject **last = &lines->last[length / STEP];
    if (*last == NULL || !is_unshared(*last)) {
        Py_XSETREF(*last, PyUnicode_New(length | (STEP - 1), 127));
        if (*last == NULL) {
            return NULL;
        }
    }
    PyASCIIObject *text = (PyASCIIObject *)*last;
    char *characters = (char *)(text + 1);
    memcpy(characters, line, (size_t)length);
    characters[length] = 0;
    text->length = length;
    return Py_NewRef(*last);
}

static PyObject *
ascii_lines_left(AsciiLines *lines, PyObject *Py_UNUSED(ignored))
{
    return PyLong_FromSsize_t(lines->left);
}

static PyObject *
ascii_lines_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(named))
{
    PyObject *data;
    if (!PyArg_ParseTuple(args, "S", &data)) {
        return NULL;
    }
    const char *at = PyBytes_AS_STRING(data);
    Py_ssize_t length = PyBytes_GET_SIZE(data);
    if (!is_ascii(at, length)) {
        PyErr_SetString(PyExc_ValueError, "the text is not ASCII");
        return NULL;
    }
    AsciiLines *lines = (AsciiLines *)type->tp_alloc(type, 0);
    if (lines != NULL) {
        lines->data = Py_NewRef(data);
        lines->after = at;
        lines->end = at + length;
        lines->left = count_lines(at, length);
        find_next(lines);
    }
    return (PyObject *)lines;
}

static void
ascii_lines_dealloc(AsciiLines *lines)
{
    PyTypeObject *type = Py_TYPE(lines);
    for (int size = 0; size < SIZES; size++) {
        Py_XDECREF(lines->last[size]);
    }
    Py_DECREF(lines->data);
    type->tp_free(lines);
    Py_DECREF(type);
}

static PyMethodDef methods[] = {
    {"__length_hint__", (PyCFunction)ascii_lines_left, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyType_Slot type_slots[] = {
    {Py_tp_new, ascii_lines_new},    {Py_tp_dealloc, ascii_lines_dealloc},
    {Py_tp_iter, PyObject_SelfIter}, {Py_tp_iternext, ascii_lines_next},
    {Py_tp_methods, methods},        {0, NULL},
};

static PyType_Spec spec = {
    .name = "map_reduce._kernel.AsciiLines",
    .basicsize = sizeof(AsciiLines),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_IMMUTABLETYPE,
    .slots = type_slots,
};

static PyMethodDef functions[] = {
    {"count_line_ends", (PyCFunction)(void (*)(void))count_line_ends, METH_FASTCALL, NULL},
    {"lines_of", lines_of, METH_O, NULL},
    {NULL, NULL, 0, NULL},
};

int
add_line_functions(PyObject *module)
{
    return PyModule_AddFunctions(module, functions) < 0 ? -1 : add_type(module, &spec);
}
