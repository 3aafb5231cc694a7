/* See keys.h. */

#include "keys.h"
#include "dates.h"
#include "decimals.h"
#include "library_types.h"
#include "lines.h"

/* Maximum encoded size of a tuple key. Longer tuples are left to pickle, which writes a string only once if many
 * keys share it. */
#define TUPLE_BYTES_MAX 1024

static int
is_plain_part(PyObject *part, int depth)
{
    if (PyUnicode_CheckExact(part) || PyLong_CheckExact(part) || PyBytes_CheckExact(part) || PyBool_Check(part)) {
        return 1;
    }
    if (!PyTuple_CheckExact(part)) {
        return PyFloat_CheckExact(part) ? !isnan(PyFloat_AS_DOUBLE(part)) : is_plain_date(part);
    }
    for (Py_ssize_t at = 0; at < PyTuple_GET_SIZE(part); at++) {
        if (depth == DEPTH_MAX || !is_plain_part(PyTuple_GET_ITEM(part, at), depth + 1)) {
            return 0;
        }
    }
    return 1;
}

int
is_plain_key(PyObject *key)
{
    return is_plain_part(key, 0);
}

/* Return whether an object is a tuple, or is hashed, compared and iterated by tuple's methods, like a named tuple. */
static inline int
behaves_like_tuple(PyObject *object)
{
    PyTypeObject *type = Py_TYPE(object);
    return PyTuple_Check(object) && type->tp_hash == PyTuple_Type.tp_hash &&
           type->tp_richcompare == PyTuple_Type.tp_richcompare && type->tp_iter == PyTuple_Type.tp_iter;
}

static int
is_canonical_part(PyObject *part, int depth)
{
    if (is_plain_part(part, depth)) {
        return 1;
    }
    if (depth == DEPTH_MAX || !(PyFrozenSet_CheckExact(part) || behaves_like_tuple(part))) {
        return is_library_key(part);
    }
    PyObject *member, *members = PyObject_GetIter(part);
    if (members == NULL) {
        /* Memory is exhausted. Rejecting a key is always safe, because Python then handles the key. */
        PyErr_Clear();
        return 0;
    }
    int is_canonical = 1;
    while (is_canonical && (member = PyIter_Next(members)) != NULL) {
        is_canonical = is_canonical_part(member, depth + 1);
        Py_DECREF(member);
    }
    Py_DECREF(members);
    return is_canonical;
}

int
is_canonical_key(PyObject *key)
{
    return is_canonical_part(key, 0);
}

/* Return whether a non-tuple item is allowed as the key's element at ``position``. */
static inline int
accept_part(const char *item, NumberTypes *types, size_t position)
{
    unsigned char type;
    double number;
    switch ((unsigned char)*item) {
    case SHORT_TEXT:
    case TEXT:
    case SHORT_BYTES:
    case BYTES:
        return 1;
    case DATE_OPCODE:
        return !is_decimal_item(item);
    case INT1:
    case INT2:
    case INT4:
    case LONG:
        type = LONG;
        break;
    case TRUE:
    case FALSE:
        type = TRUE;
        break;
    case FLOAT:
        number = float_of_item(item);
        if (isnan(number) || (number == 0 && signbit(number))) {
            return 0;
        }
        type = FLOAT;
        break;
    default:
        return 0;
    }
    unsigned char *known = &types->opcodes[Py_MIN(position, sizeof types->opcodes - 1)];
    if (*known == 0) {
        *known = type;
    }
    return *known == type;
}

int
accept_key(const char *item, NumberTypes *types)
{
    size_t position = 0;
    int depth = 0;
    do {
        if (*item == MARK || *item == TUPLE) {
            depth += *item++ == MARK ? 1 : -1;
        }
        else if (accept_part(item, types, position++)) {
            item += bytes_of_item(item);
        }
        else {
            return 0;
        }
    } while (depth);
    return 1;
}

static int
write_part(OutBuffer *out, PyObject *part, NumberTypes *types, size_t *position, int depth)
{
    size_t start = written_bytes(out);
    if (!PyTuple_CheckExact(part)) {
        int written = write_item(out, part);
        return written <= 0 ? written : accept_part(PyBytes_AS_STRING(out->bytes) + start, types, (*position)++);
    }
    int written = depth == DEPTH_MAX ? 0 : write_opcode(out, MARK);
    for (Py_ssize_t at = 0; written > 0 && at < PyTuple_GET_SIZE(part); at++) {
        written = write_part(out, PyTuple_GET_ITEM(part, at), types, position, depth + 1);
        if (written > 0 && written_bytes(out) - start > TUPLE_BYTES_MAX) {
            return 0;
        }
    }
    return written <= 0 ? written : write_opcode(out, TUPLE);
}

int
write_key(OutBuffer *out, PyObject *key, NumberTypes *types)
{
    size_t position = 0;
    return write_part(out, key, types, &position, 0);
}

static Py_hash_t
hash_of_tuple(const char *item)
{
    uint64_t state = TUPLE_HASH_START, length = 0;
    for (const char *at = item + 1; *at != TUPLE; at += bytes_of_item(at), length++) {
        Py_hash_t hash = hash_of_item(at);
        if (hash == -1) {
            return -1;
        }
        state = add_to_tuple_hash(state, hash);
    }
    return finish_tuple_hash(state, length);
}

Py_hash_t
hash_of_item(const char *item)
{
    size_t bytes;
    const char *text;
    Py_hash_t hash;
    switch ((unsigned char)*item) {
    case MARK:
        return hash_of_tuple(item);
    case INT1:
    case INT2:
    case INT4:
        hash = (Py_hash_t)int_of_item(item);
        return hash == -1 ? -2 : hash;
    case SHORT_TEXT:
    case TEXT:
        text = text_of_item(item, &bytes);
        if (bytes && is_ascii(text, (Py_ssize_t)bytes)) {
            hash = PyHash_GetFuncDef()->hash(text, (Py_ssize_t)bytes);
            return hash == -1 ? -2 : hash;
        }
    }
    PyObject *value = value_of_item(item);
    hash = value == NULL ? -1 : PyObject_Hash(value);
    Py_XDECREF(value);
    return hash;
}
