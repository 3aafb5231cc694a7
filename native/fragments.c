/* See fragments.h. A list of values has fragments either directly, or as the elements of tuples such as joined pairs.
 *
 * Functions that return an int return 1 on success, or -1 with an exception set.
 */

#include "fragments.h"
#include "pickle_scan.h"

/* User code never receives a fragment, so a fragment cannot be part of a cycle, and is never tracked. */
typedef struct {
    PyObject_HEAD
    PyObject *code, *imports;
    PyObject *item; /* the loaded item, if later tuples might contain the fragment too */
} Fragment;

static PyTypeObject *fragment_type;

/* Number of fragments in this process. Without any, lists need not be searched. */
static Py_ssize_t fragment_count;

/* Whether this process has ever had a fragment. Spilled fragments are not counted above. */
static int has_had_fragments;

PyObject *
new_fragment(PyObject *code, PyObject *imports)
{
    Fragment *fragment = PyObject_GC_New(Fragment, fragment_type);
    if (fragment != NULL) {
        fragment->code = Py_NewRef(code);
        fragment->imports = Py_NewRef(imports);
        fragment->item = NULL;
        fragment_count++;
        has_had_fragments = 1;
    }
    return (PyObject *)fragment;
}

int
is_fragment(PyObject *value)
{
    return Py_IS_TYPE(value, fragment_type);
}

static int
is_tuple_with_fragment(PyObject *value)
{
    for (Py_ssize_t at = 0; PyTuple_CheckExact(value) && at < PyTuple_GET_SIZE(value); at++) {
        if (is_fragment(PyTuple_GET_ITEM(value, at))) {
            return 1;
        }
    }
    return 0;
}

static int
has_fragments(PyObject *list)
{
    for (Py_ssize_t at = 0; fragment_count > 0 && at < PyList_GET_SIZE(list); at++) {
        if (is_fragment(PyList_GET_ITEM(list, at)) || is_tuple_with_fragment(PyList_GET_ITEM(list, at))) {
            return 1;
        }
    }
    return 0;
}

/* Return 1 if any group in a list has a fragment, 0 if not, or -1 with an exception set. A group can be on disk. */
static int
groups_have_fragments(PyObject *groups)
{
    int found = 0;
    for (Py_ssize_t at = 0; has_had_fragments && found == 0 && at < PyList_GET_SIZE(groups); at++) {
        PyObject *value, *values = PyObject_GetIter(PyList_GET_ITEM(groups, at));
        while (values != NULL && !found && (value = PyIter_Next(values)) != NULL) {
            found = is_fragment(value);
            Py_DECREF(value);
        }
        Py_XDECREF(values);
        found = PyErr_Occurred() ? -1 : found;
    }
    return found;
}

static int
write_code(OutBuffer *out, const char *code, size_t bytes)
{
    if (ensure_capacity(out, bytes) < 0) {
        return -1;
    }
    memcpy(out->to, code, bytes);
    out->to += bytes;
    return 1;
}

static inline int
write_memo_opcode(OutBuffer *out, int is_fetch, Py_ssize_t slot)
{
    if (ensure_capacity(out, 5) < 0) {
        return -1;
    }
    out->to = put_memo_opcode(out->to, is_fetch, slot);
    return 1;
}

#define RECENT_COUNT 251

/* Writes the opcodes of the lists of keys and values, which expect to find the loaded objects in the memo. */
typedef struct {
    OutBuffer out;
    PyObject *objects; /* the object for each memo index; None if the list's opcodes set it */
    PyObject *slots;   /* memo indices by the address of an object or a fragment */
    struct {
        PyObject *object;
        Py_ssize_t slot;
    } recent[RECENT_COUNT];
} Splicer;

/* Return the memo index of an object or a fragment, which is assigned on first use, or -1 with an exception set. */
static Py_ssize_t
find_slot(Splicer *splicer, PyObject *value)
{
    size_t at = ((uintptr_t)value >> 4) % RECENT_COUNT;
    if (splicer->recent[at].object == value) {
        return splicer->recent[at].slot;
    }
    Py_ssize_t unused = PyList_GET_SIZE(splicer->objects);
    PyObject *address = PyLong_FromVoidPtr(value);
    PyObject *proposed = address == NULL ? NULL : PyLong_FromSsize_t(unused);
    PyObject *found = proposed == NULL ? NULL : PyDict_SetDefault(splicer->slots, address, proposed);
    Py_ssize_t slot = found == NULL ? -1 : PyLong_AsSsize_t(found);
    Py_XDECREF(address);
    Py_XDECREF(proposed);
    if (slot == unused && PyList_Append(splicer->objects, is_fragment(value) ? Py_None : value) < 0) {
        return -1;
    }
    splicer->recent[at].object = value;
    splicer->recent[at].slot = slot;
    return slot;
}

static int
splice_object(Splicer *splicer, PyObject *value)
{
    /* Like the pickle module, never share floats. Containers compare NaN by identity. */
    if (value == Py_None || PyFloat_CheckExact(value)) {
        return write_item(&splicer->out, value);
    }
    Py_ssize_t slot = find_slot(splicer, value);
    return slot < 0 ? -1 : write_memo_opcode(&splicer->out, 1, slot);
}

static int
splice_fragment(Splicer *splicer, const Fragment *fragment)
{
    const char *at = PyBytes_AS_STRING(fragment->code), *end = at + PyBytes_GET_SIZE(fragment->code);
    for (Py_ssize_t number = 0; number < PyTuple_GET_SIZE(fragment->imports); number++, at++) {
        const char *start = at;
        while (at < end && (uint8_t)*at != NEXT_BUFFER) {
            size_t bytes = opcode_bytes(at, end);
            at = bytes == 0 ? end : at + bytes;
        }
        if (at == end) {
            PyErr_SetString(PyExc_ValueError, "a fragment's code does not match its imports");
            return -1;
        }
        if (write_code(&splicer->out, start, (size_t)(at - start)) < 0 ||
            splice_object(splicer, PyTuple_GET_ITEM(fragment->imports, number)) < 0) {
            return -1;
        }
    }
    return write_code(&splicer->out, at, (size_t)(end - at));
}

/* Write a tuple's element. A fragment that occurs in several tuples becomes a single object. */
static int
splice_element(Splicer *splicer, PyObject *value)
{
    if (!is_fragment(value)) {
        return splice_object(splicer, value);
    }
    Fragment *fragment = (Fragment *)value;
    if (fragment->item != NULL) {
        return splice_object(splicer, fragment->item);
    }
    if (Py_REFCNT(value) == 1) {
        return splice_fragment(splicer, fragment);
    }
    Py_ssize_t unused = PyList_GET_SIZE(splicer->objects), slot = find_slot(splicer, value);
    if (slot < 0 || (slot == unused && splice_fragment(splicer, fragment) < 0)) {
        return -1;
    }
    return write_memo_opcode(&splicer->out, slot < unused, slot);
}

static int
splice_value(Splicer *splicer, PyObject *value)
{
    if (!is_tuple_with_fragment(value)) {
        return is_fragment(value) ? splice_fragment(splicer, (Fragment *)value) : splice_object(splicer, value);
    }
    int status = write_opcode(&splicer->out, MARK);
    for (Py_ssize_t at = 0; status > 0 && at < PyTuple_GET_SIZE(value); at++) {
        status = splice_element(splicer, PyTuple_GET_ITEM(value, at));
    }
    return status < 0 ? -1 : write_opcode(&splicer->out, TUPLE);
}

/* Write an iterable as a list, by calling ``splice`` for each element. */
static int
splice_list(Splicer *splicer, PyObject *iterable, int (*splice)(Splicer *, PyObject *))
{
    PyObject *value, *values = PyObject_GetIter(iterable);
    int status = values == NULL ? -1 : write_code(&splicer->out, (const char[]){EMPTY_LIST, MARK}, 2);
    while (status > 0 && (value = PyIter_Next(values)) != NULL) {
        status = splice(splicer, value);
        Py_DECREF(value);
    }
    Py_XDECREF(values);
    return status < 0 || PyErr_Occurred() ? -1 : write_opcode(&splicer->out, APPENDS);
}

static int
splice_group(Splicer *splicer, PyObject *group)
{
    return splice_list(splicer, group, splice_value);
}

/* Fill a zero-initialized splicer from a tuple of values. Unless ``keys`` is NULL, the values are their groups. */
static int
splice_values(Splicer *splicer, PyObject *keys, PyObject *values)
{
    splicer->objects = PyList_New(0);
    splicer->slots = splicer->objects == NULL ? NULL : PyDict_New();
    int status = splicer->slots == NULL ? -1 : init_out_buffer(&splicer->out);
    for (int slot = 0; status > 0 && slot < LOCAL_SLOTS; slot++) {
        status = PyList_Append(splicer->objects, Py_None) < 0 ? -1 : 1;
    }
    if (status > 0) {
        status = keys == NULL ? write_opcode(&splicer->out, EMPTY_LIST) : splice_list(splicer, keys, splice_object);
    }
    return status < 0 ? -1 : splice_list(splicer, values, keys == NULL ? splice_value : splice_group);
}

static void
clear_splicer(Splicer *splicer)
{
    Py_XDECREF(splicer->out.bytes);
    Py_XDECREF(splicer->objects);
    Py_XDECREF(splicer->slots);
}

/* Finish a pickle whose opcodes have pushed a mark and the splicer's objects. Its value is (keys, values).
 *
 * This consumes the buffer. ``status`` is the result of writing those opcodes. */
static PyObject *
finish_splice(OutBuffer *out, int status, const Splicer *splicer)
{
    Py_ssize_t count = PyList_GET_SIZE(splicer->objects);
    size_t list_bytes = written_bytes(&splicer->out);
    if (status < 0 || ensure_capacity(out, HEAD_BYTES + 6 * (size_t)count + list_bytes + 4) < 0) {
        Py_XDECREF(out->bytes);
        return NULL;
    }
    /* Start a new frame, without which the unpickler would read each opcode separately. */
    char *frame = out->to, *at = frame + 9;
    for (Py_ssize_t slot = count - 1; slot >= LOCAL_SLOTS; slot--) {
        at = PyList_GET_ITEM(splicer->objects, slot) == Py_None ? at : put_memo_opcode(at, 0, slot);
        *at++ = POP;
    }
    *at++ = POP_MARK;
    memcpy(at, PyBytes_AS_STRING(splicer->out.bytes), list_bytes);
    at += list_bytes;
    *at++ = (char)TUPLE2;
    *at++ = STOP;
    *frame = (char)FRAME;
    put_number(frame + 1, (uint64_t)(at - frame - 9), 8);
    out->to = at;
    PyObject *data = PyBytes_FromStringAndSize(PyBytes_AS_STRING(out->bytes), (Py_ssize_t)written_bytes(out));
    Py_DECREF(out->bytes);
    return data;
}

/* Write the opcodes that push a mark and the objects. ``dumps`` pickles the objects as a tuple, which is left open. */
static int
write_pickled_objects(OutBuffer *out, PyObject *objects, PyObject *dumps)
{
    static const char suffix[] = {TUPLE, (char)MEMOIZE, STOP};
    /* These opcodes do nothing. They have the ending's length, so the last frame's header stays valid. */
    static const char filler[] = {MARK, NONE, POP_MARK};
    PyObject *tuple = PyList_AsTuple(objects);
    PyObject *data = tuple == NULL ? NULL : PyObject_CallOneArg(dumps, tuple);
    Py_XDECREF(tuple);
    char *code;
    Py_ssize_t bytes;
    int status = data == NULL || PyBytes_AsStringAndSize(data, &code, &bytes) < 0 ? -1 : 1;
    if (status > 0 && (bytes < 3 || memcmp(code + bytes - 3, suffix, 3) != 0)) {
        PyErr_SetString(PyExc_ValueError, "expected the pickle of a tuple");
        status = -1;
    }
    status = status < 0 || write_code(out, code, (size_t)bytes - 3) < 0 ? -1 : write_code(out, filler, 3);
    Py_XDECREF(data);
    return status;
}

static PyObject *
dump_fragments(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 2, 3) || !are_lists(args, 1)) {
        return NULL;
    }
    PyObject *keys = nargs == 3 ? args[2] : NULL;
    int found = keys == NULL ? has_fragments(args[0]) : groups_have_fragments(args[0]);
    if (found <= 0) {
        return found < 0 ? NULL : Py_NewRef(Py_None);
    }
    Splicer splicer = {0};
    OutBuffer out;
    PyObject *values = PyList_AsTuple(args[0]), *data = NULL;
    if (values != NULL && splice_values(&splicer, keys, values) > 0 && init_out_buffer(&out) > 0) {
        data = finish_splice(&out, write_pickled_objects(&out, splicer.objects, args[1]), &splicer);
    }
    clear_splicer(&splicer);
    Py_XDECREF(values);
    return data;
}

/* Load the splicer's list, and pass the objects as out-of-band buffers so that they are not copied. */
static PyObject *
load_spliced(const Splicer *splicer, PyObject *loads)
{
    OutBuffer out;
    int status = init_out_buffer(&out) < 0 ? -1 : write_code(&out, (const char[]){(char)PROTO, 5, MARK}, 3);
    for (Py_ssize_t at = 0; status > 0 && at < PyList_GET_SIZE(splicer->objects); at++) {
        status = write_opcode(&out, NEXT_BUFFER);
    }
    PyObject *data = finish_splice(&out, status, splicer);
    PyObject *lists = data == NULL ? NULL : PyObject_CallFunctionObjArgs(loads, data, splicer->objects, NULL);
    PyObject *items = lists == NULL ? NULL : PySequence_GetItem(lists, 1);
    Py_XDECREF(data);
    Py_XDECREF(lists);
    if (items != NULL && !are_lists(&items, 1)) {
        Py_CLEAR(items);
    }
    return items;
}

/* Attach the loaded elements to a tuple's fragments. A key's joined pairs can be loaded in several calls. */
static void
remember_elements(PyObject *tuple, PyObject *loaded)
{
    if (!PyTuple_CheckExact(tuple) || !PyTuple_CheckExact(loaded)) {
        return;
    }
    for (Py_ssize_t at = 0; at < Py_MIN(PyTuple_GET_SIZE(tuple), PyTuple_GET_SIZE(loaded)); at++) {
        PyObject *element = PyTuple_GET_ITEM(tuple, at);
        if (is_fragment(element) && ((Fragment *)element)->item == NULL) {
            ((Fragment *)element)->item = Py_NewRef(PyTuple_GET_ITEM(loaded, at));
        }
    }
}

static PyObject *
load_fragments(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 2, 2) || !are_lists(args, 1)) {
        return NULL;
    }
    if (!has_fragments(args[0])) {
        return Py_NewRef(args[0]);
    }
    Splicer splicer = {0};
    PyObject *values = PyList_AsTuple(args[0]);
    PyObject *items =
        values == NULL || splice_values(&splicer, NULL, values) < 0 ? NULL : load_spliced(&splicer, args[1]);
    for (Py_ssize_t at = 0; items != NULL && at < Py_MIN(PyList_GET_SIZE(items), PyTuple_GET_SIZE(values)); at++) {
        remember_elements(PyTuple_GET_ITEM(values, at), PyList_GET_ITEM(items, at));
    }
    clear_splicer(&splicer);
    Py_XDECREF(values);
    return items;
}

static PyObject *
fragment_new(PyTypeObject *Py_UNUSED(type), PyObject *args, PyObject *Py_UNUSED(keywords))
{
    PyObject *code, *imports;
    return PyArg_ParseTuple(args, "SO!", &code, &PyTuple_Type, &imports) ? new_fragment(code, imports) : NULL;
}

/* Let execution/shuffle/values_in_use.py treat a fragment like its item. Otherwise, a shuffle would copy the objects
 * that loaded items share with fragments, and would spill fragments ahead of earlier items. */
static int
fragment_traverse(PyObject *self, visitproc visit, void *arg)
{
    Py_VISIT(((Fragment *)self)->imports);
    Py_VISIT(((Fragment *)self)->item);
    return 0;
}

static void
fragment_dealloc(PyObject *self)
{
    Fragment *fragment = (Fragment *)self;
    Py_DECREF(fragment->code);
    Py_DECREF(fragment->imports);
    Py_XDECREF(fragment->item);
    fragment_count--;
    PyObject_GC_Del(self);
    Py_DECREF(fragment_type);
}

PyObject *
fragment_reduce(PyObject *self, PyObject *Py_UNUSED(protocol))
{
    PyObject *arguments = PyTuple_Pack(2, ((Fragment *)self)->code, ((Fragment *)self)->imports);
    PyObject *reduced = arguments == NULL ? NULL : PyTuple_Pack(2, fragment_type, arguments);
    Py_XDECREF(arguments);
    return reduced;
}

static PyMethodDef fragment_methods[] = {
    {"__reduce_ex__", fragment_reduce, METH_O, NULL},
    {NULL, NULL, 0, NULL},
};

static PyType_Slot fragment_slots[] = {
    {Py_tp_new, fragment_new},
    {Py_tp_dealloc, fragment_dealloc},
    {Py_tp_traverse, fragment_traverse},
    {Py_tp_methods, fragment_methods},
    {0, NULL},
};

/* Pickles refer to the Python module, which has a substitute for processes without the C extension. */
static PyType_Spec fragment_spec = {
    .name = "map_reduce.execution.shuffle.fragments.Fragment",
    .basicsize = sizeof(Fragment),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC | Py_TPFLAGS_IMMUTABLETYPE,
    .slots = fragment_slots,
};

static PyMethodDef functions[] = {
    FASTCALL(dump_fragments),
    FASTCALL(load_fragments),
    {NULL, NULL, 0, NULL},
};

int
add_fragments(PyObject *module)
{
    if (fragment_type == NULL && (fragment_type = (PyTypeObject *)PyType_FromSpec(&fragment_spec)) == NULL) {
        return -1;
    }
    return PyModule_AddType(module, fragment_type) < 0 ? -1 : PyModule_AddFunctions(module, functions);
}
