/* See library_types.h. */

#include "library_types.h"

typedef enum { OTHER_TYPE, ALWAYS_VALID, UUID_TYPE, FLOAT_TYPE, DECIMAL_TYPE } TypeKind;

#define RECENT_COUNT 16

/* The most recently classified types. The references are weak, because a class of the script would keep the script's
 * globals from being finalized. */
static struct {
    PyTypeObject *type;
    PyObject *reference;
    TypeKind kind;
} recent[RECENT_COUNT];

/* Return a borrowed reference to a class of a module that is already imported, or NULL without an exception. */
static PyTypeObject *
find_class(const char *module_name, const char *name)
{
    PyObject *module = PyDict_GetItemString(PyImport_GetModuleDict(), module_name);
    if (module == NULL || !PyModule_Check(module)) {
        return NULL;
    }
    PyObject *found = PyDict_GetItemString(PyModule_GetDict(module), name);
    if (found == NULL || !PyType_Check(found)) {
        return NULL;
    }
    return (PyTypeObject *)found;
}

static int
inherits_hash(PyTypeObject *type, PyTypeObject *base)
{
    PyObject *own = PyObject_GetAttrString((PyObject *)type, "__hash__");
    if (own == NULL) {
        PyErr_Clear();
        return 0;
    }
    PyObject *inherited = PyObject_GetAttrString((PyObject *)base, "__hash__");
    int is_same = own == inherited;
    Py_DECREF(own);
    Py_XDECREF(inherited);
    PyErr_Clear();
    return is_same;
}

/* Return whether a type is an enum without a custom metaclass, comparison or hash. */
static int
is_ordinary_enum(PyTypeObject *type)
{
    PyTypeObject *base = find_class("enum", "Enum");
    if (base == NULL || Py_TYPE(type) != Py_TYPE(base) ||
        PyObject_HasAttrString((PyObject *)type, "__dataclass_fields__")) {
        return 0;
    }
    PyTypeObject *mixin = base;
    if (PyType_IsSubtype(type, &PyLong_Type)) {
        mixin = &PyLong_Type;
    }
    else if (PyType_IsSubtype(type, &PyUnicode_Type)) {
        mixin = &PyUnicode_Type;
    }
    return type->tp_richcompare == mixin->tp_richcompare && (inherits_hash(type, base) || inherits_hash(type, mixin));
}

static TypeKind
classify(PyTypeObject *type)
{
    /* Only the names of types that are written in C include their modules. */
    static const struct {
        const char *prefix;
        TypeKind kind;
    } c_types[] = {
        {"datetime.datetime", ALWAYS_VALID}, {"datetime.timedelta", ALWAYS_VALID}, {"decimal.Decimal", DECIMAL_TYPE},
        {"numpy.int", ALWAYS_VALID},         {"numpy.uint", ALWAYS_VALID},         {"numpy.str_", ALWAYS_VALID},
        {"numpy.float64", FLOAT_TYPE},
    };
    for (size_t at = 0; at < sizeof c_types / sizeof *c_types; at++) {
        if (strncmp(type->tp_name, c_types[at].prefix, strlen(c_types[at].prefix)) == 0) {
            return c_types[at].kind;
        }
    }
    if (type == find_class("uuid", "UUID")) {
        return UUID_TYPE;
    }
    return is_ordinary_enum(type) ? ALWAYS_VALID : OTHER_TYPE;
}

/* Forget a type that is about to be freed, because another type can reuse its address. */
static PyObject *
forget_type(PyObject *Py_UNUSED(self), PyObject *reference)
{
    for (size_t at = 0; at < RECENT_COUNT; at++) {
        if (recent[at].reference == reference) {
            recent[at].type = NULL;
        }
    }
    Py_RETURN_NONE;
}

static PyMethodDef forget_definition = {"forget_type", forget_type, METH_O, NULL};

static TypeKind
find_type_kind(PyObject *value)
{
    static size_t classified;
    PyTypeObject *type = Py_TYPE(value);
    for (size_t at = 0; at < RECENT_COUNT; at++) {
        if (recent[at].type == type) {
            return recent[at].kind;
        }
    }
    PyObject *callback = PyCFunction_New(&forget_definition, NULL);
    PyObject *reference = callback == NULL ? NULL : PyWeakref_NewRef((PyObject *)type, callback);
    Py_XDECREF(callback);
    if (reference == NULL) {
        PyErr_Clear();
        return OTHER_TYPE;
    }
    Py_INCREF(type);
    TypeKind kind = classify(type);
    size_t slot = classified++ % RECENT_COUNT;
    recent[slot].type = type;
    recent[slot].kind = kind;
    Py_XSETREF(recent[slot].reference, reference);
    Py_DECREF(type);
    return kind;
}

/* Return an attribute, or NULL without an exception. ``*interned`` caches the name. */
static PyObject *
find_attribute(PyObject *object, const char *name, PyObject **interned)
{
    if (*interned == NULL) {
        *interned = PyUnicode_InternFromString(name);
    }
    PyObject *found = NULL;
    if (*interned != NULL) {
        found = PyObject_GetAttr(object, *interned);
    }
    PyErr_Clear();
    return found;
}

static int
is_finite_decimal(PyObject *value)
{
    static PyObject *name;
    PyObject *method = find_attribute(value, "is_finite", &name);
    if (method == NULL) {
        return 0;
    }
    PyObject *result = PyObject_CallNoArgs(method);
    int is_finite = result == Py_True;
    Py_DECREF(method);
    Py_XDECREF(result);
    PyErr_Clear();
    return is_finite;
}

int
is_library_key(PyObject *key)
{
    switch (find_type_kind(key)) {
    case OTHER_TYPE:
        return 0;
    case FLOAT_TYPE:
        return PyFloat_Check(key) && !isnan(PyFloat_AS_DOUBLE(key));
    case DECIMAL_TYPE:
        return is_finite_decimal(key);
    default:
        return 1;
    }
}

/* Return whether a UUID's __getstate__ is still the function that its module defines. */
static int
has_original_get_state(PyObject *uuid)
{
    static PyObject *name, *original;
    PyObject *method = find_attribute((PyObject *)Py_TYPE(uuid), "__getstate__", &name);
    if (original == NULL && method != NULL && PyFunction_Check(method)) {
        PyObject *module = PyDict_GetItemString(PyFunction_GET_GLOBALS(method), "__name__");
        if (module != NULL && PyUnicode_Check(module) && PyUnicode_CompareWithASCIIString(module, "uuid") == 0) {
            original = Py_NewRef(method);
        }
    }
    int is_original = method != NULL && method == original;
    Py_XDECREF(method);
    return is_original;
}

PyObject *
get_uuid_state(PyObject *value)
{
    static PyObject *safety_name, *value_name, *int_name;
    if (find_type_kind(value) != UUID_TYPE || !has_original_get_state(value)) {
        return NULL;
    }
    /* The state includes ``is_safe`` unless it is SafeUUID.unknown, whose value is None. */
    PyObject *safety = find_attribute(value, "is_safe", &safety_name);
    if (safety == NULL) {
        return NULL;
    }
    PyObject *level = find_attribute(safety, "_value_", &value_name);
    int is_unknown = level == Py_None;
    Py_DECREF(safety);
    Py_XDECREF(level);
    if (!is_unknown) {
        return NULL;
    }
    PyObject *number = find_attribute(value, "int", &int_name);
    if (number == NULL) {
        return NULL;
    }
    return Py_BuildValue("{ON}", int_name, number);
}
