/* Scanning of modules' global variables.
 *
 * The reference counts of the modules, their values and their names are not changed. In a forked worker, that would
 * copy nearly every memory page that the worker shares with its fork server.
 */

#include "namespaces.h"

/* A prime, because addresses are aligned. */
#define BUCKETS 2039

typedef struct Variable {
    const void *address;
    PyObject *module_name;
    PyObject *name;
    struct Variable *next;
} Variable;

/* A hash table by address. Each bucket lists its variables in the order in which they were added. */
typedef struct {
    Variable *first[BUCKETS];
    Variable *last[BUCKETS];
} Index;

static int
has_exact_type(PyObject *value, PyObject *types)
{
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(types); i++) {
        if (PyTuple_GET_ITEM(types, i) == (PyObject *)Py_TYPE(value)) {
            return 1;
        }
    }
    return 0;
}

static PyObject *
copy_name(PyObject *name)
{
    if (!PyUnicode_CheckExact(name) || !PyUnicode_IS_COMPACT(name)) {
        return Py_NewRef(name);
    }
    return PyUnicode_FromKindAndData(PyUnicode_KIND(name), PyUnicode_DATA(name), PyUnicode_GET_LENGTH(name));
}

static int
add_variables(Index *index, PyObject *module_name, PyObject *variables, PyObject *ignored)
{
    PyObject *name, *value;
    Py_ssize_t position = 0;
    while (variables != NULL && PyDict_Next(variables, &position, &name, &value)) {
        if (has_exact_type(value, ignored)) {
            continue;
        }
        Variable *variable = PyMem_Malloc(sizeof(Variable));
        if (variable == NULL) {
            PyErr_NoMemory();
            return -1;
        }
        *variable = (Variable){value, Py_NewRef(module_name), copy_name(name), NULL};
        size_t bucket = (uintptr_t)value % BUCKETS;
        if (index->first[bucket] == NULL) {
            index->first[bucket] = variable;
        }
        else {
            index->last[bucket]->next = variable;
        }
        index->last[bucket] = variable;
        if (variable->name == NULL) {
            return -1;
        }
    }
    return 0;
}

/* This creates no containers, so no garbage collection can run a finalizer that changes the modules. */
static int
add_modules(Index *index, PyObject *modules, PyObject *ignored)
{
    PyObject *name, *module;
    Py_ssize_t position = 0;
    int status = 0;
    while (status == 0 && PyDict_Next(modules, &position, &name, &module)) {
        if (PyModule_CheckExact(module)) {
            PyObject *copied = copy_name(name);
            status = copied == NULL ? -1 : add_variables(index, copied, PyModule_GetDict(module), ignored);
            Py_XDECREF(copied);
        }
    }
    return status;
}

static void
free_index(PyObject *capsule)
{
    Index *index = PyCapsule_GetPointer(capsule, NULL);
    for (size_t bucket = 0; bucket < BUCKETS; bucket++) {
        while (index->first[bucket] != NULL) {
            Variable *variable = index->first[bucket];
            index->first[bucket] = variable->next;
            Py_DECREF(variable->module_name);
            Py_XDECREF(variable->name);
            PyMem_Free(variable);
        }
    }
    PyMem_Free(index);
}

static PyObject *
find_variables(PyObject *capsule, PyObject *id)
{
    const void *address = PyLong_AsVoidPtr(id);
    if (address == NULL && PyErr_Occurred()) {
        return NULL;
    }
    Index *index = PyCapsule_GetPointer(capsule, NULL);
    PyObject *found = PyDict_New();
    Variable *variable = index->first[(uintptr_t)address % BUCKETS];
    for (; found != NULL && variable != NULL; variable = variable->next) {
        if (variable->address == address && PyDict_SetItem(found, variable->module_name, variable->name) < 0) {
            Py_CLEAR(found);
        }
    }
    return found;
}

static PyMethodDef finder = {"find_variables", find_variables, METH_O, NULL};

static PyObject *
index_globals(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *modules, *ignored;
    if (!PyArg_ParseTuple(args, "O!O!", &PyDict_Type, &modules, &PyTuple_Type, &ignored)) {
        return NULL;
    }
    Index *index = PyMem_Calloc(1, sizeof(Index));
    if (index == NULL) {
        return PyErr_NoMemory();
    }
    PyObject *capsule = PyCapsule_New(index, NULL, free_index);
    if (capsule == NULL) {
        PyMem_Free(index);
        return NULL;
    }
    PyObject *function = add_modules(index, modules, ignored) < 0 ? NULL : PyCFunction_New(&finder, capsule);
    Py_DECREF(capsule);
    return function;
}

static PyMethodDef functions[] = {
    {"index_globals", index_globals, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

int
add_namespace_functions(PyObject *module)
{
    return PyModule_AddFunctions(module, functions);
}
