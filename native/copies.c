/* Deep copies of plain values: trees of lists, tuples, dicts and records, in which no mutable object occurs twice.
 *
 * Each copy_* function returns a new reference, or NULL. NULL without an exception means that the value is not plain.
 * Mutable containers are copied shallowly first, so that Python code cannot change them during the iteration.
 */

#include "copies.h"

#include <structmember.h>

#define DEPTH_MAX 32
#define SHARED_MAX 64

/* The results of _choose_rule() in execution/pipeline/value_copies.py. */
enum { IMMUTABLE, RECORD, CUSTOM, OTHER };

typedef struct {
    PyObject *choose_rule;
    int depth;
    /* The addresses of the copied objects that have further references, and so could occur again. */
    const void *shared[SHARED_MAX];
    int shared_count;
} Copier;

static PyObject *copy_value(Copier *copier, PyObject *value);

static PyObject *
copy_list(Copier *copier, PyObject *value)
{
    PyObject *copy = PyList_GetSlice(value, 0, PY_SSIZE_T_MAX);
    for (Py_ssize_t i = 0; copy != NULL && i < PyList_GET_SIZE(copy); i++) {
        PyObject *member = copy_value(copier, PyList_GET_ITEM(copy, i));
        if (member == NULL || PyList_SetItem(copy, i, member) < 0) {
            Py_CLEAR(copy);
        }
    }
    return copy;
}

/* Return the tuple itself if all its members are immutable. */
static PyObject *
copy_tuple(Copier *copier, PyObject *value)
{
    PyObject *copy = PyTuple_New(PyTuple_GET_SIZE(value));
    if (copy == NULL) {
        return NULL;
    }
    int is_immutable = 1;
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(value); i++) {
        /* Like a shallow copy, hold a second reference, which copy_value() expects. */
        PyObject *original = Py_NewRef(PyTuple_GET_ITEM(value, i));
        PyObject *member = copy_value(copier, original);
        is_immutable &= member == original;
        Py_DECREF(original);
        if (member == NULL) {
            Py_DECREF(copy);
            return NULL;
        }
        PyTuple_SET_ITEM(copy, i, member);
    }
    if (is_immutable) {
        Py_SETREF(copy, Py_NewRef(value));
    }
    else if (!PyTuple_CheckExact(value)) {
        Py_SETREF(copy, PyObject_CallMethod((PyObject *)&PyTuple_Type, "__new__", "OO", Py_TYPE(value), copy));
    }
    return copy;
}

static PyObject *
copy_dict(Copier *copier, PyObject *value)
{
    PyObject *copy = PyDict_CheckExact(value) ? PyDict_Copy(value) : NULL;
    PyObject *key, *original;
    Py_ssize_t position = 0;
    while (copy != NULL && PyDict_Next(copy, &position, &key, &original)) {
        /* Only immutable keys are plain. */
        PyObject *copied_key = copy_value(copier, key);
        PyObject *member = copied_key == key ? copy_value(copier, original) : NULL;
        if (member == NULL || (member != original && PyDict_SetItem(copy, key, member) < 0)) {
            Py_CLEAR(copy);
        }
        Py_XDECREF(copied_key);
        Py_XDECREF(member);
    }
    return copy;
}

/* Return whether a class or one of its bases has slots. */
static int
has_slots(PyTypeObject *type)
{
    for (; type != NULL; type = type->tp_base) {
        if (type->tp_members != NULL && type->tp_members->name != NULL) {
            return 1;
        }
    }
    return 0;
}

/* Copy a named tuple, or an object whose whole state is its __dict__. */
static PyObject *
copy_record(Copier *copier, PyObject *value)
{
    PyTypeObject *type = Py_TYPE(value);
    if (PyTuple_Check(value)) {
        return type->tp_dictoffset == 0 ? copy_tuple(copier, value) : NULL;
    }
    if (type->tp_new != PyBaseObject_Type.tp_new || type->tp_dictoffset == 0 || has_slots(type)) {
        return NULL;
    }
    PyObject *original = PyObject_GenericGetDict(value, NULL);
    /* An object without attributes can be a sentinel, which must keep its identity. */
    PyObject *attributes = original == NULL || PyDict_GET_SIZE(original) == 0 ? NULL : copy_dict(copier, original);
    PyObject *no_arguments = attributes == NULL ? NULL : PyTuple_New(0);
    PyObject *copy = no_arguments == NULL ? NULL : PyBaseObject_Type.tp_new(Py_TYPE(value), no_arguments, NULL);
    PyObject *target = copy == NULL ? NULL : PyObject_GenericGetDict(copy, NULL);
    if (target == NULL || PyDict_Update(target, attributes) < 0) {
        Py_CLEAR(copy);
    }
    Py_XDECREF(target);
    Py_XDECREF(original);
    Py_XDECREF(attributes);
    Py_XDECREF(no_arguments);
    return copy;
}

/* Copy an object that implements __deepcopy__ in C and contains no mutable objects, such as a numeric array. */
static PyObject *
copy_leaf(PyObject *value)
{
    PyObject *method = PyObject_GetAttrString((PyObject *)Py_TYPE(value), "__deepcopy__");
    PyObject *memo = method != NULL && Py_IS_TYPE(method, &PyMethodDescr_Type) ? PyDict_New() : NULL;
    PyObject *copy = memo == NULL ? NULL : PyObject_CallFunctionObjArgs(method, value, memo, NULL);
    if (copy != NULL && PyDict_GET_SIZE(memo) > 0) {
        Py_CLEAR(copy);
    }
    /* The fallback handles objects that have no such method, or whose members reject deepcopy. */
    if (PyErr_Occurred() && (PyErr_ExceptionMatches(PyExc_AttributeError) || PyErr_ExceptionMatches(PyExc_TypeError))) {
        PyErr_Clear();
    }
    Py_XDECREF(method);
    Py_XDECREF(memo);
    return copy;
}

static PyObject *
copy_by_type(Copier *copier, PyObject *value)
{
    if (PyTuple_CheckExact(value)) {
        return copy_tuple(copier, value);
    }
    if (PyList_CheckExact(value)) {
        return copy_list(copier, value);
    }
    if (PyDict_CheckExact(value)) {
        return copy_dict(copier, value);
    }
    PyObject *chosen = PyObject_CallOneArg(copier->choose_rule, (PyObject *)Py_TYPE(value));
    long rule = chosen == NULL ? OTHER : PyLong_AsLong(chosen);
    Py_XDECREF(chosen);
    if (PyErr_Occurred()) {
        return NULL;
    }
    if (rule == IMMUTABLE) {
        return Py_NewRef(value);
    }
    if (rule == CUSTOM) {
        return copy_leaf(value);
    }
    return rule == RECORD ? copy_record(copier, value) : NULL;
}

/* Record that an object was copied. Return 0 if it was copied before, or if there are too many to track. */
static int
track_shared(Copier *copier, PyObject *value)
{
    for (int i = 0; i < copier->shared_count; i++) {
        if (copier->shared[i] == value) {
            return 0;
        }
    }
    if (copier->shared_count == SHARED_MAX) {
        return 0;
    }
    copier->shared[copier->shared_count++] = value;
    return 1;
}

static PyObject *
copy_value(Copier *copier, PyObject *value)
{
    if (PyUnicode_CheckExact(value) || PyLong_CheckExact(value) || PyFloat_CheckExact(value) || value == Py_None) {
        return Py_NewRef(value);
    }
    if (copier->depth == DEPTH_MAX) {
        return NULL;
    }
    copier->depth++;
    PyObject *copy = copy_by_type(copier, value);
    copier->depth--;
    /* Two references belong to the container and to its shallow copy. */
    if (copy != NULL && copy != value && Py_REFCNT(value) > 2 && !track_shared(copier, value)) {
        Py_CLEAR(copy);
    }
    return copy;
}

static PyObject *
copy_tree(PyObject *Py_UNUSED(module), PyObject *args)
{
    Copier copier = {0};
    PyObject *fallback, *value;
    if (!PyArg_UnpackTuple(args, "copy_tree", 3, 3, &copier.choose_rule, &fallback, &value)) {
        return NULL;
    }
    PyObject *copy = copy_value(&copier, value);
    return copy != NULL || PyErr_Occurred() ? copy : PyObject_CallOneArg(fallback, value);
}

static PyMethodDef functions[] = {
    {"copy_tree", copy_tree, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

int
add_copy_functions(PyObject *module)
{
    return PyModule_AddFunctions(module, functions);
}
