/* See values.h. */

#include "values.h"
#include "hashing.h"

/* Track only a few potentially large objects, because tracking an object keeps it alive. */
#define KNOWN_LARGE 8
#define LARGE_TEXT (1 << 14)

/* Objects whose pickle is shorter than this may be written any number of times. */
#define LONG_BYTES 32

/* Maximum total size of repeated objects, in addition to one eighth of the output. */
#define KNOWN_BYTES_MAX ((size_t)1 << 16)

static inline int
is_container(PyObject *value)
{
    return PyTuple_CheckExact(value) || PyList_CheckExact(value) || PyDict_CheckExact(value);
}

void
clear_repeats(Repeats *repeats)
{
    repeats->bytes = 0;
    for (size_t at = 0; at < KNOWN; at++) {
        Py_CLEAR(repeats->objects[at]);
    }
}

/* Identity set of the lists, dicts and long objects that have already been written. */
typedef struct {
    PyObject **slots;
    size_t count, capacity; /* the capacity is 0 or a power of two */
} Visited;

static PyObject **
slot_of(const Visited *visited, PyObject *object)
{
    size_t at = (size_t)mix((uintptr_t)object, 0x9e3779b97f4a7c15u) & (visited->capacity - 1);
    while (visited->slots[at] != NULL && visited->slots[at] != object) {
        at = (at + 1) & (visited->capacity - 1);
    }
    return &visited->slots[at];
}

/* Add an object to the set. Return 1 if it is new, 0 if it was already present, or -1 with an exception set. */
static int
visit(Visited *visited, PyObject *object)
{
    if (2 * visited->count >= visited->capacity) {
        Visited larger = {NULL, visited->count, visited->capacity ? 4 * visited->capacity : 256};
        if ((larger.slots = PyMem_Calloc(larger.capacity, sizeof *larger.slots)) == NULL) {
            PyErr_NoMemory();
            return -1;
        }
        for (size_t at = 0; at < visited->capacity; at++) {
            if (visited->slots[at] != NULL) {
                *slot_of(&larger, visited->slots[at]) = visited->slots[at];
            }
        }
        PyMem_Free(visited->slots);
        *visited = larger;
    }
    PyObject **slot = slot_of(visited, object);
    if (*slot != NULL) {
        return 0;
    }
    *slot = object;
    visited->count++;
    return 1;
}

typedef struct {
    OutBuffer *out;
    Repeats *repeats;
    Visited *visited; /* NULL if the caller guarantees that no list or dict occurs twice */
} Writer;

static inline PyObject **
known_slot(Repeats *repeats, PyObject *value, int is_large)
{
    return &repeats->objects[((uintptr_t)value >> 4) % (is_large ? KNOWN_LARGE : KNOWN)];
}

/* Return 1 if a long object has been written before, 0 if it has not (or not recently), or -1 with an exception set.
 *
 * With a set of visited objects, the result is exact. Equal values then produce equal pickles, which
 * execution/shuffle/value_file.py relies on to detect modified values. */
static int
is_repeated(const Writer *writer, PyObject *value, size_t bytes)
{
    if (writer->visited != NULL) {
        int is_new = PyList_CheckExact(value) || PyDict_CheckExact(value) ? 1 : visit(writer->visited, value);
        return is_new < 0 ? -1 : !is_new;
    }
    PyObject **known = known_slot(writer->repeats, value, is_container(value) || bytes > LARGE_TEXT);
    if (*known == value) {
        return 1;
    }
    Py_XSETREF(*known, Py_NewRef(value));
    return 0;
}

static inline int write_part(const Writer *writer, PyObject *value, int depth, int is_shared);

/* Pickle a tuple, list or dict. The return value is the same as for write_value(). ``is_shared`` is set if the
 * value's container can be written more than once. */
static int
write_container(const Writer *writer, PyObject *value, int depth, int is_shared)
{
    OutBuffer *out = writer->out;
    int is_tuple = PyTuple_CheckExact(value), is_list = PyList_CheckExact(value);
    int written = depth < DEPTH_MAX;
    is_shared = is_shared || Py_REFCNT(value) > 1;
    if (written && !is_tuple) {
        written = writer->visited == NULL || !is_shared ? 1 : visit(writer->visited, value);
        written = written <= 0 ? written : write_opcode(out, is_list ? EMPTY_LIST : EMPTY_DICT);
    }
    written = written <= 0 ? written : write_opcode(out, MARK);
    if (is_tuple || is_list) {
        for (Py_ssize_t at = 0; written > 0 && at < PySequence_Fast_GET_SIZE(value); at++) {
            written = write_part(writer, PySequence_Fast_GET_ITEM(value, at), depth + 1, is_tuple && is_shared);
        }
    }
    else {
        PyObject *key, *part;
        for (Py_ssize_t at = 0; written > 0 && PyDict_Next(value, &at, &key, &part);) {
            written = write_part(writer, key, depth + 1, 0);
            written = written <= 0 ? written : write_part(writer, part, depth + 1, 0);
        }
    }
    return written <= 0 ? written : write_opcode(out, is_tuple ? TUPLE : is_list ? APPENDS : SETITEMS);
}

static inline int
write_part(const Writer *writer, PyObject *value, int depth, int is_shared)
{
    OutBuffer *out = writer->out;
    Repeats *repeats = writer->repeats;
    size_t before = written_bytes(out), repeated_before = repeats->bytes;
    /* Look up a container before writing its elements, because an element can evict it from ``repeats``. */
    int was_known = is_container(value) && *known_slot(repeats, value, 1) == value;
    int written = is_container(value) ? write_container(writer, value, depth, is_shared) : write_item(out, value);
    if (written <= 0 || written_bytes(out) - before < LONG_BYTES || Py_REFCNT(value) < 2) {
        return written; /* an object with a single reference cannot be a repeat */
    }
    int repeated = is_repeated(writer, value, written_bytes(out) - before);
    if (repeated < 0) {
        return -1;
    }
    if (!repeated && !was_known) {
        return 1;
    }
    repeats->bytes = repeated_before + written_bytes(out) - before; /* avoids counting nested repeats twice */
    return repeats->bytes <= KNOWN_BYTES_MAX + written_bytes(out) / 8;
}

int
write_value(OutBuffer *out, PyObject *value, Repeats *repeats)
{
    return write_part(&(Writer){out, repeats, NULL}, value, 0, 1);
}

static int
has_shared_part(PyObject *value, int is_shared, int depth)
{
    if (depth > DEPTH_MAX || !is_container(value)) {
        return 0;
    }
    is_shared = is_shared || Py_REFCNT(value) > 1;
    if (is_shared && !PyTuple_CheckExact(value)) {
        return 1;
    }
    int found = 0;
    if (PyDict_CheckExact(value)) {
        PyObject *part;
        for (Py_ssize_t at = 0; !found && PyDict_Next(value, &at, NULL, &part);) {
            found = has_shared_part(part, is_shared, depth + 1);
        }
        return found;
    }
    for (Py_ssize_t at = 0; !found && at < PySequence_Fast_GET_SIZE(value); at++) {
        found = has_shared_part(PySequence_Fast_GET_ITEM(value, at), is_shared, depth + 1);
    }
    return found;
}

int
has_shared_mutable(PyObject *value, int is_shared)
{
    return has_shared_part(value, is_shared, 0);
}

/* Prefetch the first objects that a tuple or dict refers to. The container itself is already in the CPU cache. */
static inline void
prefetch_parts(PyObject *value)
{
    if (PyTuple_CheckExact(value)) {
        for (Py_ssize_t at = 0; at < Py_MIN(PyTuple_GET_SIZE(value), 4); at++) {
            PREFETCH(PyTuple_GET_ITEM(value, at));
        }
    }
    else if (PyDict_CheckExact(value)) {
        for (size_t line = 0; line < 3; line++) {
            PREFETCH((const void *)((uintptr_t)((PyDictObject *)value)->ma_keys + 64 * line));
        }
    }
}

static int
write_list(const Writer *writer, PyObject *list)
{
    Py_ssize_t count = PyList_GET_SIZE(list);
    PyObject **items = ((PyListObject *)list)->ob_item;
    int written = write_opcode(writer->out, EMPTY_LIST);
    if (written < 0 || count == 0) {
        return written;
    }
    written = write_opcode(writer->out, MARK);
    for (Py_ssize_t at = 0; written > 0 && at < count; at++) {
        if (at + 2 * PREFETCH_DISTANCE < count) {
            PREFETCH(items[at + 2 * PREFETCH_DISTANCE]);
            PREFETCH((char *)items[at + 2 * PREFETCH_DISTANCE] + 64);
            prefetch_parts(items[at + PREFETCH_DISTANCE]);
        }
        written = is_container(items[at]) ? write_part(writer, items[at], 0, 1) : write_item(writer->out, items[at]);
    }
    return written <= 0 ? written : write_opcode(writer->out, APPENDS);
}

PyObject *
pickle_of_lists(PyObject *const *lists, Py_ssize_t count)
{
    OutBuffer out;
    if (init_out_buffer(&out) < 0) {
        return NULL;
    }
    out.to += HEAD_BYTES;
    out.takes_decimals = count == 3; /* a (keys, counts, values) tuple is a shuffle segment */
    Repeats repeats = {{NULL}, 0};
    Visited visited = {NULL, 0, 0};
    int written = 1;
    for (Py_ssize_t at = 0; at < count && written > 0; at++) {
        written = write_list(&(Writer){&out, &repeats, &visited}, lists[at]);
    }
    clear_repeats(&repeats);
    PyMem_Free(visited.slots);
    if (written > 0 && ensure_capacity(&out, 2) < 0) {
        written = -1;
    }
    if (written <= 0) {
        Py_XDECREF(out.bytes);
        return written < 0 ? NULL : Py_NewRef(Py_None);
    }
    return finish_pickle(out.bytes, out.to, (int)count);
}
