/* See json_writer.h.
 *
 * Each put function returns 1 on success. It returns 0 with an exception set on failure, or without one if Python must
 * encode the whole value. Converters can run user code, so the caller must own a reference to the value.
 */

#include "json_writer.h"
#include "dates.h"
#include "digits.h"

#define NESTING_MAX 100
#define ESCAPE_BYTES 6 /* the length of the longest encoding of a character */

typedef struct {
    char *data;
    size_t size, capacity;
    PyObject *find_converter, *expand;
    size_t separator_bytes; /* 2 if a space follows commas and colons, or else 1 */
    int depth;
    int conversion_depth; /* the number of enclosing values that were converted */
    int has_converted;
} Writer;

static int put_value(Writer *writer, PyObject *value);

static inline int
reserve(Writer *writer, size_t count)
{
    if (count <= writer->capacity - writer->size) {
        return 1;
    }
    size_t capacity = writer->size + writer->size / 2 + count + 480;
    char *data = PyMem_Realloc(writer->data, capacity);
    if (data == NULL) {
        PyErr_NoMemory();
        return 0;
    }
    writer->data = data;
    writer->capacity = capacity;
    return 1;
}

static inline int
put_bytes(Writer *writer, const char *bytes, size_t count)
{
    /* The extra byte ensures that a buffer exists even if ``count`` is 0. */
    if (!reserve(writer, count + 1)) {
        return 0;
    }
    memcpy(writer->data + writer->size, bytes, count);
    writer->size += count;
    return 1;
}

static inline int
put_text(Writer *writer, const char *text)
{
    return put_bytes(writer, text, strlen(text));
}

/* Write the escape sequence for a character, and return the end of the output. */
static char *
write_escape(char *at, Py_UCS4 code)
{
    static const char characters[] = "\"\\\b\f\n\r\t", letters[] = "\"\\bfnrt";
    const char *found = code && code < 128 ? strchr(characters, (int)code) : NULL;
    *at++ = '\\';
    *at++ = found == NULL ? 'u' : letters[found - characters];
    for (int shift = 12; found == NULL && shift >= 0; shift -= 4) {
        *at++ = "0123456789abcdef"[code >> shift & 15];
    }
    return at;
}

/* Write a character as UTF-8 or as an escape sequence, and return the end of the output. */
static inline char *
write_character(char *at, Py_UCS4 code)
{
    static const unsigned char lead_bits[] = {0, 0xc0, 0xe0, 0xf0};
    if (code < ' ' || code == '"' || code == '\\' || Py_UNICODE_IS_SURROGATE(code)) {
        return write_escape(at, code);
    }
    if (code < 0x80) {
        *at++ = (char)code;
        return at;
    }
    int trailing = 1 + (code >= 0x800) + (code >= 0x10000);
    *at++ = (char)(lead_bits[trailing] | code >> 6 * trailing);
    while (trailing--) {
        *at++ = (char)(0x80 | (code >> 6 * trailing & 0x3f));
    }
    return at;
}

static int
put_string(Writer *writer, PyObject *string)
{
    Py_ssize_t length = PyUnicode_GetLength(string);
    if (length < 0 || !put_text(writer, "\"")) {
        return 0;
    }
    int kind = PyUnicode_KIND(string);
    const void *characters = PyUnicode_DATA(string);
    /* Reserving the worst case for a whole string would need several times its memory. */
    for (Py_ssize_t index = 0; index < length;) {
        Py_ssize_t stop = Py_MIN(length, index + 256);
        if (!reserve(writer, ESCAPE_BYTES * (size_t)(stop - index))) {
            return 0;
        }
        char *at = writer->data + writer->size;
        for (; index < stop; index++) {
            at = write_character(at, PyUnicode_READ(kind, characters, index));
        }
        writer->size = (size_t)(at - writer->data);
    }
    return put_text(writer, "\"");
}

/* Write an int or a float. Like the json module, ignore the __repr__ of a subclass. */
static int
put_number(Writer *writer, PyObject *number)
{
    char digits[FORMATTED_BYTES_MAX], *end = format_number(digits, number);
    if (end != NULL) {
        return put_bytes(writer, digits, (size_t)(end - digits));
    }
    int is_int = PyLong_Check(number);
    if (!is_int && !isfinite(PyFloat_AS_DOUBLE(number))) {
        /* The Python fallback handles infinity, which JSON cannot represent. */
        return isnan(PyFloat_AS_DOUBLE(number)) && put_text(writer, "null");
    }
    PyObject *string = is_int ? PyLong_Type.tp_repr(number) : PyFloat_Type.tp_repr(number);
    const char *text = string == NULL ? NULL : PyUnicode_AsUTF8(string);
    int ok = text != NULL && put_text(writer, text);
    Py_XDECREF(string);
    return ok;
}

static inline int
is_exact_scalar(PyObject *value)
{
    return PyUnicode_CheckExact(value) || PyLong_CheckExact(value) || PyFloat_CheckExact(value) || value == Py_None ||
           PyBool_Check(value);
}

static inline int
is_string_or_number(PyObject *value)
{
    return PyUnicode_Check(value) || PyLong_Check(value) || PyFloat_Check(value);
}

static int
put_scalar(Writer *writer, PyObject *value)
{
    if (value == Py_None) {
        return put_text(writer, "null");
    }
    if (PyBool_Check(value)) {
        return put_text(writer, value == Py_True ? "true" : "false");
    }
    return PyUnicode_Check(value) ? put_string(writer, value) : put_number(writer, value);
}

static int
put_array(Writer *writer, PyObject *sequence)
{
    PyObject *items = PySequence_Fast(sequence, "expected a sequence");
    int ok = items != NULL && put_text(writer, "[");
    for (Py_ssize_t at = 0; ok && at < PySequence_Fast_GET_SIZE(items); at++) {
        PyObject *item = Py_NewRef(PySequence_Fast_GET_ITEM(items, at));
        ok = (at == 0 || put_bytes(writer, ", ", writer->separator_bytes)) && put_value(writer, item);
        Py_DECREF(item);
    }
    Py_XDECREF(items);
    return ok && put_text(writer, "]");
}

/* Return the replacement for a value. Return NULL with an exception set on failure, or without one for a proxy, whose
 * conversion does not follow from its type. */
static PyObject *
convert(Writer *writer, PyObject *value)
{
    static PyObject *class_name;
    if (class_name == NULL && (class_name = PyUnicode_InternFromString("__class__")) == NULL) {
        return NULL;
    }
    PyObject *kind = PyObject_GetAttr(value, class_name);
    PyObject *converter = kind == (PyObject *)Py_TYPE(value) ? PyObject_CallOneArg(writer->find_converter, kind) : NULL;
    PyObject *converted = converter == NULL ? NULL : PyObject_CallOneArg(converter, value);
    Py_XDECREF(kind);
    Py_XDECREF(converter);
    if (converted == Py_NotImplemented) {
        Py_SETREF(converted, PyObject_CallOneArg(writer->expand, value));
    }
    return converted;
}

static int
put_converted(Writer *writer, PyObject *value)
{
    PyObject *converted = convert(writer, value);
    if (converted == NULL) {
        return 0;
    }
    int ok;
    if (!writer->conversion_depth && is_string_or_number(value) &&
        PyObject_RichCompareBool(value, converted, Py_EQ) != 1) {
        /* This is a str or int enum that differs from its value. The rest of the item decides which is written. */
        ok = 0;
    }
    else if (is_string_or_number(converted)) {
        ok = put_scalar(writer, converted);
    }
    else if (PyBytes_CheckExact(converted)) {
        ok = !is_string_or_number(value) && put_text(writer, PyBytes_AS_STRING(converted));
    }
    else {
        writer->has_converted = 1;
        writer->conversion_depth++;
        ok = put_value(writer, converted);
        writer->conversion_depth--;
    }
    Py_DECREF(converted);
    return ok;
}

/* Return whether the keys are all strings or all ints, so that they remain distinct in JSON. */
static int
has_uniform_keys(PyObject *dict)
{
    int are_strings = 1, are_ints = 1;
    PyObject *key;
    for (Py_ssize_t at = 0; PyDict_Next(dict, &at, &key, NULL);) {
        are_strings = are_strings && PyUnicode_Check(key);
        are_ints = are_ints && PyLong_CheckExact(key);
    }
    return are_strings || are_ints;
}

static int
put_key(Writer *writer, PyObject *key)
{
    if (PyUnicode_Check(key)) {
        return put_string(writer, key);
    }
    return put_text(writer, "\"") && put_number(writer, key) && put_text(writer, "\"");
}

/* Write an exact dict to which no other code has a reference. */
static int
put_members(Writer *writer, PyObject *dict)
{
    if (!has_uniform_keys(dict)) {
        /* The json module is faster than the converter, but starting over would expand earlier records twice. */
        return writer->has_converted && put_converted(writer, dict);
    }
    int ok = put_text(writer, "{");
    PyObject *key, *item;
    for (Py_ssize_t at = 0, count = 0; ok && PyDict_Next(dict, &at, &key, &item); count++) {
        ok = (count == 0 || put_bytes(writer, ", ", writer->separator_bytes)) && put_key(writer, key) &&
             put_bytes(writer, ": ", writer->separator_bytes) && put_value(writer, item);
    }
    return ok && put_text(writer, "}");
}

/* Copy the items() of a dict subclass to an exact dict. Return NULL with an exception set on failure, or without one if
 * a key repeats. */
static PyObject *
copy_items(PyObject *dict)
{
    PyObject *items = PyMapping_Items(dict);
    PyObject *copy = items == NULL ? NULL : PyDict_New();
    if (copy != NULL && (PyDict_MergeFromSeq2(copy, items, 1) < 0 || PyDict_GET_SIZE(copy) != PyList_GET_SIZE(items))) {
        Py_CLEAR(copy);
    }
    Py_XDECREF(items);
    return copy;
}

static int
put_object(Writer *writer, PyObject *dict)
{
    /* A converter could modify the original. */
    PyObject *copy = PyDict_CheckExact(dict) ? PyDict_Copy(dict) : copy_items(dict);
    int ok = copy != NULL && put_members(writer, copy);
    Py_XDECREF(copy);
    return ok;
}

static int
put_value(Writer *writer, PyObject *value)
{
    if (is_exact_scalar(value)) {
        return put_scalar(writer, value);
    }
    char date[FORMATTED_BYTES_MAX], *end = format_iso_date(date, value, 'T');
    if (end != NULL) {
        return put_text(writer, "\"") && put_bytes(writer, date, (size_t)(end - date)) && put_text(writer, "\"");
    }
    if (writer->depth == NESTING_MAX) {
        return 0;
    }
    int ok;
    writer->depth++;
    if (PyDict_Check(value)) {
        ok = put_object(writer, value);
    }
    else if (PyList_Check(value) || PyTuple_Check(value)) {
        ok = put_array(writer, value);
    }
    else {
        ok = put_converted(writer, value);
    }
    writer->depth--;
    return ok;
}

static PyObject *
encode_json(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 4, 4)) {
        return NULL;
    }
    Writer writer = {.find_converter = args[1], .expand = args[2], .separator_bytes = args[3] == Py_True ? 1 : 2};
    int ok = put_value(&writer, args[0]);
    PyObject *text = ok ? PyUnicode_DecodeUTF8(writer.data, (Py_ssize_t)writer.size, NULL) : NULL;
    PyMem_Free(writer.data);
    return text != NULL || PyErr_Occurred() ? text : Py_NewRef(Py_None);
}

/* Return 1 if a value consists of exact JSON types and tuples, and has no infinity, 0 if not, or -1 with
 * RecursionError set. This runs no Python code. */
static int
check_plain(PyObject *value)
{
    int is_object = PyDict_CheckExact(value);
    if (!is_object && !PyList_CheckExact(value) && !PyTuple_CheckExact(value)) {
        return PyFloat_CheckExact(value) ? !isinf(PyFloat_AS_DOUBLE(value)) : is_exact_scalar(value);
    }
    if (Py_EnterRecursiveCall(" while encoding JSON")) {
        return -1;
    }
    int status = 1;
    PyObject *key, *item;
    for (Py_ssize_t at = 0; is_object && status == 1 && PyDict_Next(value, &at, &key, &item);) {
        status = PyUnicode_CheckExact(key) ? check_plain(item) : 0;
    }
    for (Py_ssize_t at = 0; !is_object && status == 1 && at < PySequence_Fast_GET_SIZE(value); at++) {
        status = check_plain(PySequence_Fast_GET_ITEM(value, at));
    }
    Py_LeaveRecursiveCall();
    return status;
}

static PyObject *
is_plain_json(PyObject *Py_UNUSED(module), PyObject *value)
{
    int status = check_plain(value);
    return status < 0 ? NULL : PyBool_FromLong(status);
}

static PyMethodDef functions[] = {
    FASTCALL(encode_json),
    {"is_plain_json", is_plain_json, METH_O, NULL},
    {NULL, NULL, 0, NULL},
};

int
add_json_writer(PyObject *module)
{
    return PyModule_AddFunctions(module, functions);
}
