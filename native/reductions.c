/* See reductions.h. map_reduce/pickling/type_rules.py chooses the rules.
 *
 * Each reduction equals the one that the pickle module would obtain, so the pickled bytes do not change. However,
 * object.__reduce_ex__() looks up a module and several methods for every instance.
 */

#include "reductions.h"
#include "fragments.h"
#include "library_types.h"

/* The numbers of the rules, as in type_rules.py. */
enum { CUSTOM, DEFAULT, ATTRIBUTES, SLOTS, GET_STATE, ELEMENTS, BUFFER };

/* The positions in a reducer's context tuple. The last three hold attribute names. */
enum { RULES, CHOOSE_RULE, FALLBACK, MARKERS, REPLACED, WRAPPED_NAME, REDUCE_NAME, GET_STATE_NAME, CONTEXT_SIZE };

/* Return 1 if the value's id is in one of the context's registries, 0 if not, or -1 with an exception set. */
static int
is_registered(PyObject *context, PyObject *value)
{
    int found = 0;
    for (int at = MARKERS; at <= REPLACED && found == 0; at++) {
        PyObject *registry = PyTuple_GET_ITEM(context, at);
        if (PyDict_GET_SIZE(registry) > 0) {
            PyObject *id = PyLong_FromVoidPtr(value);
            found = id == NULL ? -1 : PyDict_Contains(registry, id);
            Py_XDECREF(id);
        }
    }
    return found;
}

/* Return 1 if an instance attribute affects pickling, 0 if not, or -1 with an exception set. */
static int
has_special_attribute(PyObject *context, PyObject *attributes)
{
    int found = !PyDict_CheckExact(attributes);
    for (int at = WRAPPED_NAME; at < CONTEXT_SIZE && found == 0; at++) {
        found = PyDict_Contains(attributes, PyTuple_GET_ITEM(context, at));
    }
    return found;
}

/* Return (make, arguments). This steals the reference to ``arguments``, which is NULL after an error. */
static PyObject *
reduce_to_call(PyObject *make, PyObject *arguments)
{
    PyObject *reduced = arguments == NULL ? NULL : PyTuple_Pack(2, make, arguments);
    Py_XDECREF(arguments);
    return reduced;
}

/* Return (make, (type(value),), state). This steals the reference to ``state``, which is NULL after an error. */
static PyObject *
reduce_to_state(PyObject *make, PyObject *value, PyObject *state)
{
    PyObject *arguments = state == NULL ? NULL : PyTuple_Pack(1, Py_TYPE(value));
    PyObject *reduced = arguments == NULL ? NULL : PyTuple_Pack(3, make, arguments, state);
    Py_XDECREF(arguments);
    Py_XDECREF(state);
    return reduced;
}

/* Return (None, {name: value}) for the slots that are assigned, or None if there are none. */
static PyObject *
get_slot_state(PyObject *value, PyObject *names)
{
    PyObject *slots = PyDict_New();
    for (Py_ssize_t at = 0; slots != NULL && at < PyTuple_GET_SIZE(names); at++) {
        PyObject *name = PyTuple_GET_ITEM(names, at);
        PyObject *slot = PyObject_GetAttr(value, name);
        if (slot == NULL && PyErr_ExceptionMatches(PyExc_AttributeError)) {
            PyErr_Clear();
        }
        else if (slot == NULL || PyDict_SetItem(slots, name, slot) < 0) {
            Py_CLEAR(slots);
        }
        Py_XDECREF(slot);
    }
    if (slots == NULL) {
        return NULL;
    }
    PyObject *state = PyDict_GET_SIZE(slots) > 0 ? PyTuple_Pack(2, Py_None, slots) : Py_NewRef(Py_None);
    Py_DECREF(slots);
    return state;
}

/* Return (type(value), *value) for a tuple. */
static PyObject *
prepend_type(PyObject *value)
{
    PyObject *arguments = PyTuple_New(1 + PyTuple_GET_SIZE(value));
    if (arguments == NULL) {
        return NULL;
    }
    PyTuple_SET_ITEM(arguments, 0, Py_NewRef((PyObject *)Py_TYPE(value)));
    for (Py_ssize_t at = 0; at < PyTuple_GET_SIZE(value); at++) {
        PyTuple_SET_ITEM(arguments, 1 + at, Py_NewRef(PyTuple_GET_ITEM(value, at)));
    }
    return arguments;
}

/* Return (dtype, the bytes of the value's buffer). */
static PyObject *
pair_with_bytes(PyObject *dtype, PyObject *value)
{
    Py_buffer view;
    if (PyObject_GetBuffer(value, &view, PyBUF_SIMPLE) < 0) {
        return NULL;
    }
    PyObject *data = PyBytes_FromStringAndSize(view.buf, view.len);
    PyBuffer_Release(&view);
    PyObject *arguments = data == NULL ? NULL : PyTuple_Pack(2, dtype, data);
    Py_XDECREF(data);
    return arguments;
}

/* Reduce a value by its type's rule, a tuple of (number, function, detail). */
static PyObject *
apply_rule(PyObject *context, PyObject *rule, PyObject *value)
{
    long number = PyLong_AsLong(PyTuple_GET_ITEM(rule, 0));
    if (number == -1 && PyErr_Occurred()) {
        return NULL;
    }
    PyObject *function = PyTuple_GET_ITEM(rule, 1), *detail = PyTuple_GET_ITEM(rule, 2);
    if (number == CUSTOM) {
        return function == Py_None ? Py_NewRef(Py_None) : PyObject_CallOneArg(function, value);
    }
    PyObject *attributes = NULL, *reduced;
    int is_special = is_registered(context, value);
    if (is_special == 0 && Py_TYPE(value)->tp_dictoffset != 0) {
        attributes = PyObject_GenericGetDict(value, NULL);
        is_special = attributes == NULL ? -1 : has_special_attribute(context, attributes);
    }
    if (is_special != 0) {
        reduced = is_special < 0 ? NULL : Py_NewRef(Py_None);
    }
    else if (number == ATTRIBUTES && attributes != NULL && PyDict_GET_SIZE(attributes) > 0) {
        reduced = reduce_to_state(function, value, Py_NewRef(attributes));
    }
    else if (number == SLOTS && attributes == NULL && PyTuple_Check(detail)) {
        reduced = reduce_to_state(function, value, get_slot_state(value, detail));
    }
    else if (number == GET_STATE) {
        PyObject *state = get_uuid_state(value);
        if (state == NULL && !PyErr_Occurred()) {
            state = PyObject_CallMethodNoArgs(value, PyTuple_GET_ITEM(context, GET_STATE_NAME));
        }
        reduced = reduce_to_state(function, value, state);
    }
    else if (number == ELEMENTS && attributes == NULL && PyTuple_Check(value)) {
        reduced = reduce_to_call(function, prepend_type(value));
    }
    else if (number == BUFFER) {
        reduced = reduce_to_call(function, pair_with_bytes(detail, value));
    }
    else {
        reduced = Py_NewRef(Py_NotImplemented);
    }
    Py_XDECREF(attributes);
    return reduced;
}

/* Return the rule for a type, or None for its first instance.
 *
 * That instance takes the general path, in which the pickle module rejects types that cannot be pickled. This also
 * avoids choosing a rule that would be used only once. */
static PyObject *
find_rule(PyObject *context, PyObject *type)
{
    PyObject *rules = PyTuple_GET_ITEM(context, RULES);
    PyObject *rule = PyDict_GetItemWithError(rules, type);
    if (rule == NULL) {
        return PyErr_Occurred() || PyDict_SetItem(rules, type, Py_None) < 0 ? NULL : Py_NewRef(Py_None);
    }
    if (rule != Py_None) {
        return Py_NewRef(rule);
    }
    rule = PyObject_CallOneArg(PyTuple_GET_ITEM(context, CHOOSE_RULE), type);
    if (rule != NULL && PyDict_SetItem(rules, type, rule) < 0) {
        Py_CLEAR(rule);
    }
    return rule;
}

static PyObject *
reduce_value(PyObject *context, PyObject *value)
{
    if (is_fragment(value)) {
        return fragment_reduce(value, NULL);
    }
    PyObject *type = PyObject_Type(value);
    PyObject *rule = find_rule(context, type);
    Py_DECREF(type);
    if (rule == NULL) {
        return NULL;
    }
    int has_rule = PyTuple_Check(rule) && PyTuple_GET_SIZE(rule) == 3;
    PyObject *reduced = has_rule ? apply_rule(context, rule, value) : Py_NewRef(Py_None);
    Py_DECREF(rule);
    /* None means that no rule applies to this instance. */
    if (reduced != Py_None) {
        return reduced;
    }
    Py_DECREF(reduced);
    return PyObject_CallOneArg(PyTuple_GET_ITEM(context, FALLBACK), value);
}

static PyMethodDef reducer_definition = {"reduce_value", reduce_value, METH_O, NULL};

static PyObject *
make_reducer(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *choose_rule, *fallback, *markers, *replaced;
    if (!PyArg_ParseTuple(args, "OOO!O!", &choose_rule, &fallback, &PyDict_Type, &markers, &PyDict_Type, &replaced)) {
        return NULL;
    }
    /* Python's method cache works best with an interned name. */
    PyObject *context = Py_BuildValue("({}OOOOssN)", choose_rule, fallback, markers, replaced, "__wrapped__",
                                      "__reduce_ex__", PyUnicode_InternFromString("__getstate__"));
    PyObject *reducer = context == NULL ? NULL : PyCFunction_New(&reducer_definition, context);
    Py_XDECREF(context);
    return reducer;
}

static PyMethodDef functions[] = {
    {"make_reducer", make_reducer, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

int
add_reduction_functions(PyObject *module)
{
    return PyModule_AddFunctions(module, functions);
}
