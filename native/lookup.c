/* See lookup.h. */

#include "lookup.h"
#include "hashing.h"

typedef struct {
    uint32_t tag, key, value; /* key is 0 if the slot is empty */
} LookupSlot;

typedef struct {
    PyObject_HEAD
    PyObject *data; /* bytes */
    LookupSlot *slots;
    uint64_t capacity; /* number of slots; always greater than the number in use */
    uint64_t seeds[2];
} Lookup;

/* A lookup key: a UTF-8 string, or an integer if ``text`` is NULL. */
typedef struct {
    const char *text;
    size_t bytes;
    int64_t number;
} Key;

static int
is_key(const Key *key, const char *item, const char *end)
{
    size_t bytes;
    if (item_at(item, end, &bytes) == INTS) {
        return key->text == NULL && key->number == int_of_item(item);
    }
    const char *text = text_of_item(item, &bytes);
    return key->text != NULL && key->bytes == bytes && memcmp(key->text, text, bytes) == 0;
}

/* Return the slot that holds the key, or the empty slot where it would be inserted. */
static LookupSlot *
slot_of(const Lookup *lookup, const Key *key, uint32_t *tag)
{
    uint64_t a = (uint64_t)key->number, b = 0, hash;
    if (key->bytes > 16) {
        hash = hash_of_long(lookup->seeds, key->text, key->bytes);
    }
    else {
        if (key->text != NULL) {
            load_short_key(key->text, key->bytes, key->text, &a, &b);
        }
        hash = hash_of_short(lookup->seeds, a, b, (uint32_t)key->bytes);
    }
    *tag = (uint32_t)hash;
    const char *data = PyBytes_AS_STRING(lookup->data), *end = data + PyBytes_GET_SIZE(lookup->data);
    for (uint64_t at = (hash >> 32) * lookup->capacity >> 32;; at = at + 1 == lookup->capacity ? 0 : at + 1) {
        LookupSlot *slot = &lookup->slots[at];
        if (slot->key == 0) {
            return slot;
        }
        if (slot->tag == *tag) {
            PREFETCH(data + slot->value);
            if (is_key(key, data + slot->key, end)) {
                return slot;
            }
        }
    }
}

/* Index the pickled (keys, values) tuple at ``at``, and subtract its number of keys from ``*left``. Return the end
 * of the pickle, or NULL if it cannot be indexed. */
static const char *
index_pickle(Lookup *lookup, const char *at, const char *end, Py_ssize_t *left)
{
    const char *data = PyBytes_AS_STRING(lookup->data), *key_at, *value_at;
    size_t bytes, value_bytes;
    if ((at = after_head(at, end)) == NULL) {
        return NULL;
    }
    if ((key_at = after_mark(at, end)) == NULL) {
        at = after_empty_list(at, end);
        at = at == NULL ? NULL : after_empty_list(at, end);
        return at != NULL && is_last(at, end, 2) ? at + 2 : NULL;
    }
    for (at = key_at; item_at(at, end, &bytes) != NO_ITEM; at += bytes) {
    }
    if ((at = after_items(at, end)) == NULL || (value_at = after_mark(at, end)) == NULL) {
        return NULL;
    }
    for (int kind; (kind = item_at(key_at, end, &bytes)) != NO_ITEM; key_at += bytes, value_at += value_bytes) {
        if (kind == OTHERS || --*left < 0 || item_at(value_at, end, &value_bytes) == NO_ITEM || !is_number(value_at)) {
            return NULL;
        }
        Key key = {NULL, 0, kind == INTS ? int_of_item(key_at) : 0};
        if (kind == TEXTS) {
            key.text = text_of_item(key_at, &key.bytes);
        }
        uint32_t tag;
        LookupSlot *slot = slot_of(lookup, &key, &tag);
        if (slot->key != 0) {
            return NULL;
        }
        *slot = (LookupSlot){tag, (uint32_t)(key_at - data), (uint32_t)(value_at - data)};
    }
    at = after_items(value_at, end);
    return at != NULL && is_last(at, end, 2) ? at + 2 : NULL;
}

static PyObject *
lookup_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(named))
{
    PyObject *data;
    const char *seeds;
    Py_ssize_t left, seed_bytes;
    if (!PyArg_ParseTuple(args, "Sny#", &data, &left, &seeds, &seed_bytes)) {
        return NULL;
    }
    const char *at = PyBytes_AS_STRING(data), *end = at + PyBytes_GET_SIZE(data);
    Lookup *lookup = NULL;
    if (seed_bytes == sizeof lookup->seeds && end - at <= INT32_MAX && 0 <= left && left <= end - at) {
        if ((lookup = (Lookup *)type->tp_alloc(type, 0)) == NULL) {
            return NULL;
        }
        memcpy(lookup->seeds, seeds, sizeof lookup->seeds);
        lookup->data = Py_NewRef(data);
        lookup->capacity = (uint64_t)left + (uint64_t)left / 2 + 1;
        if ((lookup->slots = PyMem_Malloc(lookup->capacity * sizeof(LookupSlot))) == NULL) {
            Py_DECREF(lookup);
            return PyErr_NoMemory();
        }
        /* Zero the slots explicitly. Reading an untouched page before writing it would cause two page faults. */
        memset(lookup->slots, 0, lookup->capacity * sizeof(LookupSlot));
        while (at != NULL && at < end) {
            at = index_pickle(lookup, at, end, &left);
        }
        if (at != NULL && left == 0) {
            return (PyObject *)lookup;
        }
    }
    Py_XDECREF(lookup);
    PyErr_SetString(PyExc_ValueError, "these results cannot be looked up in their pickles");
    return NULL;
}

static void
lookup_dealloc(Lookup *lookup)
{
    PyTypeObject *type = Py_TYPE(lookup);
    PyMem_Free(lookup->slots);
    Py_XDECREF(lookup->data);
    type->tp_free(lookup);
    Py_DECREF(type);
}

/* Convert an object to a Key. Return 0 if the index cannot look up such an object. */
static int
as_key(PyObject *arg, Key *key)
{
    int overflow = 1;
    *key = (Key){NULL, 0, 0};
    if (PyLong_CheckExact(arg) || PyBool_Check(arg)) {
        key->number = PyLong_AsLongLongAndOverflow(arg, &overflow);
    }
    else if (PyUnicode_CheckExact(arg)) {
        Py_ssize_t bytes = 0;
        if ((key->text = PyUnicode_AsUTF8AndSize(arg, &bytes)) == NULL) {
            PyErr_Clear(); /* the str contains a lone surrogate */
        }
        key->bytes = (size_t)bytes;
    }
    return key->text != NULL || !overflow;
}

/* Return the key's value. Return NULL with an exception set on failure, or without one if the key is missing. */
static PyObject *
value_of(Lookup *lookup, PyObject *arg)
{
    Key key;
    if (as_key(arg, &key)) {
        uint32_t tag;
        const LookupSlot *slot = slot_of(lookup, &key, &tag);
        return slot->key == 0 ? NULL : value_of_item(PyBytes_AS_STRING(lookup->data) + slot->value);
    }
    if (arg == Py_None || PyLong_CheckExact(arg) || PyBytes_CheckExact(arg) || PyTuple_CheckExact(arg)) {
        /* This object cannot equal any key. Hash it anyway, so that a tuple containing a list raises TypeError. */
        PyObject_Hash(arg);
        return NULL;
    }
    PyObject *dict = PyObject_CallMethod((PyObject *)lookup, "as_dict", NULL);
    PyObject *value = dict == NULL ? NULL : Py_XNewRef(PyDict_GetItemWithError(dict, arg));
    Py_XDECREF(dict);
    return value;
}

static PyObject *
lookup_at(Lookup *lookup, PyObject *arg)
{
    PyObject *value = value_of(lookup, arg), *error_args;
    if (value == NULL && !PyErr_Occurred() && (error_args = PyTuple_Pack(1, arg)) != NULL) {
        PyErr_SetObject(PyExc_KeyError, error_args);
        Py_DECREF(error_args);
    }
    return value;
}

static int
lookup_has(Lookup *lookup, PyObject *arg)
{
    PyObject *value = value_of(lookup, arg);
    Py_XDECREF(value);
    return value != NULL ? 1 : PyErr_Occurred() ? -1 : 0;
}

static PyObject *
value_or(Lookup *lookup, PyObject *arg, PyObject *otherwise)
{
    PyObject *value = value_of(lookup, arg);
    return value != NULL || PyErr_Occurred() ? value : Py_NewRef(otherwise);
}

/* Implement get(key, default=None). As in Mapping.get(), both arguments can be passed by keyword. */
static PyObject *
lookup_get(Lookup *lookup, PyObject *const *args, Py_ssize_t nargs, PyObject *names)
{
    static const char *const parameters[] = {"key", "default"};
    PyObject *arg[2] = {nargs > 0 ? args[0] : NULL, nargs > 1 ? args[1] : NULL};
    int fits = nargs <= 2;
    for (Py_ssize_t at = 0; fits && names != NULL && at < PyTuple_GET_SIZE(names); at++) {
        int position = PyUnicode_CompareWithASCIIString(PyTuple_GET_ITEM(names, at), parameters[1]) == 0;
        fits = arg[position] == NULL &&
               PyUnicode_CompareWithASCIIString(PyTuple_GET_ITEM(names, at), parameters[position]) == 0;
        arg[position] = args[nargs + at];
    }
    if (!fits || arg[0] == NULL) {
        return PyErr_Format(PyExc_TypeError, "get takes the arguments key and default, of which key is required");
    }
    return value_or(lookup, arg[0], arg[1] == NULL ? Py_None : arg[1]);
}

static PyMethodDef methods[] = {
    {"get", (PyCFunction)(void (*)(void))lookup_get, METH_FASTCALL | METH_KEYWORDS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyType_Slot type_slots[] = {
    {Py_tp_new, lookup_new},      {Py_tp_dealloc, lookup_dealloc}, {Py_tp_methods, methods},
    {Py_mp_subscript, lookup_at}, {Py_sq_contains, lookup_has},    {0, NULL},
};

static PyType_Spec spec = {
    .name = "map_reduce._kernel.Lookup",
    .basicsize = sizeof(Lookup),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_IMMUTABLETYPE | Py_TPFLAGS_BASETYPE,
    .slots = type_slots,
};

int
add_lookup_type(PyObject *module)
{
    return add_type(module, &spec);
}
