/* See packed_rows.h. Functions return 0 or NULL if the pickle module must load the row, which also reports errors. */

#include "packed_rows.h"
#include "pickle_scan.h"

#define OBJECTS_MAX 1024

typedef struct {
    PyObject *objects[OBJECTS_MAX];
    int count;
} Objects;

/* Append an object, whose reference is stolen. */
static inline int
push(Objects *stack, PyObject *object)
{
    if (object == NULL || stack->count == OBJECTS_MAX) {
        Py_XDECREF(object);
        return 0;
    }
    stack->objects[stack->count++] = object;
    return 1;
}

static inline void
drop(Objects *stack, int count)
{
    for (; count > 0; count--) {
        stack->count--;
        Py_DECREF(stack->objects[stack->count]);
    }
}

static inline int
replace_top(Objects *stack, int count, PyObject *result)
{
    drop(stack, count);
    return push(stack, result);
}

/* Return a C type of the datetime or decimal module. Calling such a type has no side effects. */
static PyObject *
find_class(PyObject *module_name, PyObject *name)
{
    PyObject *module = PyDict_GetItemWithError(PyImport_GetModuleDict(), module_name);
    PyObject *found = module && PyModule_Check(module) ? PyDict_GetItemWithError(PyModule_GetDict(module), name) : NULL;
    const char *full_name = found != NULL && PyType_Check(found) ? ((PyTypeObject *)found)->tp_name : "";
    int is_known =
        strncmp(full_name, "datetime.", strlen("datetime.")) == 0 || strcmp(full_name, "decimal.Decimal") == 0;
    return is_known ? Py_NewRef(found) : NULL;
}

static PyObject *
read_long(const char *at, size_t bytes)
{
    uint64_t bits = bytes > 0 && (uint8_t)at[bytes - 1] >= 0x80 ? UINT64_MAX : 0;
    for (size_t left = bytes; left > 0; left--) {
        bits = bits << 8 | (uint8_t)at[left - 1];
    }
    return bytes > sizeof bits ? NULL : PyLong_FromLongLong((int64_t)bits);
}

static PyObject *
make_tuple(PyObject *const *elements, int count)
{
    PyObject *tuple = PyTuple_New(count);
    for (int at = 0; tuple != NULL && at < count; at++) {
        PyTuple_SET_ITEM(tuple, at, Py_NewRef(elements[at]));
    }
    return tuple;
}

/* Execute a complete opcode that is part of a column name or a cell. */
static inline int
execute(Objects *stack, Objects *memo, const char *at)
{
    PyObject **top = stack->objects + stack->count;
    size_t bytes;
    switch ((uint8_t)*at) {
    case MEMOIZE:
        return stack->count > 0 && push(memo, Py_NewRef(top[-1]));
    case BINGET:
        return (uint8_t)at[1] < memo->count && push(stack, Py_NewRef(memo->objects[(uint8_t)at[1]]));
    case SHORT_TEXT:
    case TEXT:
        at = text_of_item(at, &bytes);
        return push(stack, PyUnicode_DecodeUTF8(at, (Py_ssize_t)bytes, "surrogatepass"));
    case SHORT_BYTES:
        /* Unlike the pickle module, value_of_item() would return a shared object for a single byte. */
        return at[1] != 1 && push(stack, value_of_item(at));
    case BYTES:
    case INT1:
    case INT2:
    case INT4:
    case FLOAT:
    case NONE:
    case TRUE:
    case FALSE:
        return push(stack, value_of_item(at));
    case LONG:
        return push(stack, read_long(at + 2, (uint8_t)at[1]));
    case TUPLE1:
    case TUPLE2:
    case TUPLE3: {
        int count = 1 + (uint8_t)*at - TUPLE1;
        return stack->count >= count && replace_top(stack, count, make_tuple(top - count, count));
    }
    case STACK_GLOBAL:
        return stack->count >= 2 && replace_top(stack, 2, find_class(top[-2], top[-1]));
    case REDUCE:
        return stack->count >= 2 && PyTuple_CheckExact(top[-1]) &&
               replace_top(stack, 2, PyObject_Call(top[-2], top[-1], NULL));
    default:
        return 0;
    }
}

static PyObject *
read_row(const char *data, const char *end)
{
    static const char prefix[] = {EMPTY_DICT, (char)MEMOIZE, MARK}, suffix[] = {SETITEMS, STOP};
    const char *at = after_head(data, end);
    if (at == NULL || (size_t)(end - at) < sizeof prefix + sizeof suffix || memcmp(at, prefix, sizeof prefix) != 0 ||
        memcmp(end - sizeof suffix, suffix, sizeof suffix) != 0) {
        return NULL;
    }
    at += sizeof prefix;
    end -= sizeof suffix;
    Objects stack, memo;
    stack.count = memo.count = 0;
    PyObject *row = PyDict_New();
    int is_valid = push(&memo, Py_XNewRef(row));
    for (size_t bytes; is_valid && at < end; at += bytes) {
        bytes = opcode_bytes(at, end);
        is_valid = bytes > 0 && execute(&stack, &memo, at);
    }
    for (int name = 0; is_valid && name < stack.count; name += 2) {
        is_valid = name + 1 < stack.count && PyDict_SetItem(row, stack.objects[name], stack.objects[name + 1]) == 0;
    }
    drop(&stack, stack.count);
    drop(&memo, memo.count);
    if (!is_valid) {
        Py_CLEAR(row);
    }
    return row;
}

static PyObject *
load_row(PyObject *Py_UNUSED(module), PyObject *data)
{
    static PyObject *loads;
    char *code;
    Py_ssize_t bytes;
    if (PyBytes_AsStringAndSize(data, &code, &bytes) < 0) {
        return NULL;
    }
    PyObject *row = read_row(code, code + bytes);
    if (row != NULL) {
        return row;
    }
    PyErr_Clear();
    if (loads == NULL) {
        PyObject *pickle = PyImport_ImportModule("pickle");
        loads = pickle == NULL ? NULL : PyObject_GetAttrString(pickle, "loads");
        Py_XDECREF(pickle);
    }
    return loads == NULL ? NULL : PyObject_CallOneArg(loads, data);
}

static PyMethodDef functions[] = {
    {"load_row", load_row, METH_O, NULL},
    {NULL, NULL, 0, NULL},
};

int
add_packed_row_functions(PyObject *module)
{
    return PyModule_AddFunctions(module, functions);
}
