/* The innermost loops of map tasks, compiled.
 *
 * kernel.py says what each function is for, and has the same in Python; a package without this
 * module works alike, and slower. What is here does the plain cases, which are nearly all, and says
 * how far it came: whatever is unusual is left to the Python code, with its checks and messages. So
 * nothing is decided in two languages.
 *
 * No reference that is borrowed is used after code that may run Python: comparing keys may, where
 * a key that was put into the dict by the Python code is of a user's class; and so may breathe().
 */

#include "dicts.h"
#include "lines.h"
#include "lookup.h"
#include "maps.h"
#include "pairs.h"
#ifdef __GLIBC__
#include <malloc.h>
#endif
#ifdef __linux__
#include <sys/mman.h>
#endif

/* ------------------------------------------------------------------ pairs */

/* They take longer than the 5 ms after which a thread that waits for its turn asks for it; were the
 * lock let go more often, it would be woken each time, come too late, and never ask. */
#define PAIRS_PER_BREATH (1 << 19)

/* Whether a key is of a type whose values are their own form (keys.py), so that hashing it cannot
 * fail, and two that are equal are one key in every process. */
static int
is_plain(PyObject *key)
{
    return PyUnicode_CheckExact(key) || PyLong_CheckExact(key) || PyBytes_CheckExact(key);
}

static int
is_plain_key(PyObject *key)
{
    if (is_plain(key)) {
        return 1;
    }
    if (!PyTuple_CheckExact(key)) {
        return 0;
    }
    for (Py_ssize_t at = 0; at < PyTuple_GET_SIZE(key); at++) {
        if (!is_plain(PyTuple_GET_ITEM(key, at))) {
            return 0;
        }
    }
    return 1;
}

static int
is_plain_pair(PyObject *pair)
{
    return PyTuple_CheckExact(pair) && PyTuple_GET_SIZE(pair) == 2 &&
           is_plain_key(PyTuple_GET_ITEM(pair, 0));
}

/* As the interpreter's own loop does every so often: handlers of signals are called, and other threads
 * get a turn. -1: an exception, of a handler. */
int
breathe(Py_ssize_t done)
{
    if (done % PAIRS_PER_BREATH) {
        return 0;
    }
    if (PyErr_CheckSignals() < 0) {
        return -1;
    }
    Py_BEGIN_ALLOW_THREADS
    Py_END_ALLOW_THREADS
    return 0;
}

/* How a pair is taken in: 1: it is; 0: it is not plain, and nothing was done; -1: an exception. */
typedef int (*Take)(PyObject *into, PyObject *also, PyObject *pair);

/* sums[key] = sums.get(key, 0) + value, or ``each`` in place of the value, where it is not NULL. */
static int
take_sum(PyObject *sums, PyObject *each, PyObject *pair)
{
    if (!is_plain_pair(pair)) {
        return 0;
    }
    PyObject *key = PyTuple_GET_ITEM(pair, 0);
    PyObject *value = each == NULL ? PyTuple_GET_ITEM(pair, 1) : each;
    if (!PyLong_CheckExact(value)) {
        return 0;
    }
    PyObject *sum = PyDict_GetItemWithError(sums, key);
    if (sum == NULL) {
        return PyErr_Occurred() || PyDict_SetItem(sums, key, value) < 0 ? -1 : 1;
    }
    if (!PyLong_CheckExact(sum)) {
        return 0;
    }
    PyObject *total = PyNumber_Add(sum, value);
    if (total == NULL) {
        return -1;
    }
    int failed = PyDict_SetItem(sums, key, total);
    Py_DECREF(total);
    return failed < 0 ? -1 : 1;
}

/* groups[key] = [values...], of which ``count`` are taken over from an array. -1: an exception. */
static int
set_list(PyObject *groups, PyObject *key, PyObject *const *values, Py_ssize_t count)
{
    PyObject *list = PyList_New(count);
    if (list == NULL) {
        return -1;
    }
    for (Py_ssize_t at = 0; at < count; at++) {
        Py_INCREF(values[at]);
        PyList_SET_ITEM(list, at, values[at]);
    }
    int failed = PyDict_SetItem(groups, key, list);
    Py_DECREF(list);
    return failed < 0 ? -1 : 0;
}

/* groups[key].append(value), with a new list where there is none. */
static int
take_group(PyObject *groups, PyObject *Py_UNUSED(also), PyObject *pair)
{
    if (!is_plain_pair(pair)) {
        return 0;
    }
    PyObject *key = PyTuple_GET_ITEM(pair, 0);
    PyObject *value = PyTuple_GET_ITEM(pair, 1);
    PyObject *list = PyDict_GetItemWithError(groups, key);
    if (list == NULL) {
        return PyErr_Occurred() || set_list(groups, key, &value, 1) < 0 ? -1 : 1;
    }
    if (!PyList_CheckExact(list)) {
        return 0;
    }
    return PyList_Append(list, value) < 0 ? -1 : 1;
}

/* keys.append(key), values.append(value); of keys any will do. */
static int
take_apart(PyObject *keys, PyObject *values, PyObject *pair)
{
    if (!PyTuple_CheckExact(pair) || PyTuple_GET_SIZE(pair) != 2) {
        return 0;
    }
    if (PyList_Append(keys, PyTuple_GET_ITEM(pair, 0)) < 0) {
        return -1;
    }
    return PyList_Append(values, PyTuple_GET_ITEM(pair, 1)) < 0 ? -1 : 1;
}

/* The pairs of an iterator, up to the first that is not plain, which is given in a tuple, or to its
 * end: their number. */
static PyObject *
take_from(PyObject *into, PyObject *also, PyObject *pairs, Take take)
{
    if (!PyIter_Check(pairs)) {
        PyErr_SetString(PyExc_TypeError, "pairs are taken from an iterator");
        return NULL;
    }
    Py_ssize_t done = 0;
    PyObject *pair;
    while ((pair = PyIter_Next(pairs)) != NULL) {
        int taken = take(into, also, pair);
        if (taken == 0) {
            PyObject *odd = PyTuple_Pack(1, pair);
            Py_DECREF(pair);
            return odd;
        }
        Py_DECREF(pair);
        if (taken < 0 || breathe(++done) < 0) {
            return NULL;
        }
    }
    return PyErr_Occurred() ? NULL : PyLong_FromSsize_t(done);
}

/* The same of a list, other than which nothing is looked at: None: all of it, else how many. */
static PyObject *
take_in(PyObject *into, PyObject *also, PyObject *pairs, Take take)
{
    if (!PyList_CheckExact(pairs)) {
        return PyLong_FromLong(0);
    }
    Py_ssize_t done = 0;
    while (done < PyList_GET_SIZE(pairs)) {
        PyObject *pair = PyList_GET_ITEM(pairs, done);
        Py_INCREF(pair);
        int taken = take(into, also, pair);
        Py_DECREF(pair);
        if (taken == 0) {
            return PyLong_FromSsize_t(done);
        }
        if (taken < 0 || breathe(++done) < 0) {
            return NULL;
        }
    }
    Py_RETURN_NONE;
}

typedef PyObject *(*TakeAll)(PyObject *into, PyObject *also, PyObject *pairs, Take take);

static int
has_arguments(Py_ssize_t nargs, Py_ssize_t least, Py_ssize_t most)
{
    if (nargs < least || nargs > most) {
        PyErr_Format(PyExc_TypeError, "%zd to %zd arguments are taken, not %zd", least, most, nargs);
        return 0;
    }
    return 1;
}

static int
is_dict(PyObject *given)
{
    if (!PyDict_Check(given)) {
        PyErr_SetString(PyExc_TypeError, "pairs are taken into a dict");
        return 0;
    }
    return 1;
}

static int
are_lists(PyObject *const *given, Py_ssize_t count)
{
    for (Py_ssize_t at = 0; at < count; at++) {
        if (!PyList_CheckExact(given[at])) {
            PyErr_SetString(PyExc_TypeError, "what is taken apart, or put together, are lists");
            return 0;
        }
    }
    return 1;
}

static PyObject *
add(PyObject *const *args, Py_ssize_t nargs, TakeAll take_all)
{
    if (!has_arguments(nargs, 2, 3) || !is_dict(args[0])) {
        return NULL;
    }
    PyObject *each = nargs == 3 && args[2] != Py_None ? args[2] : NULL;
    return take_all(args[0], each, args[1], take_sum);
}

static PyObject *
append(PyObject *const *args, Py_ssize_t nargs, TakeAll take_all)
{
    if (!has_arguments(nargs, 2, 2) || !is_dict(args[0])) {
        return NULL;
    }
    return take_all(args[0], NULL, args[1], take_group);
}

static PyObject *
part(PyObject *const *args, Py_ssize_t nargs, TakeAll take_all)
{
    if (!has_arguments(nargs, 3, 3) || !are_lists(args, 2)) {
        return NULL;
    }
    return take_all(args[0], args[1], args[2], take_apart);
}

#define TAKING(name, how, take_all) \
    static PyObject * \
    name(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs) \
    { \
        return how(args, nargs, take_all); \
    }

TAKING(add_pairs, add, take_in)
TAKING(add_from, add, take_from)
TAKING(append_pairs, append, take_in)
TAKING(append_from, append, take_from)
TAKING(part_pairs, part, take_in)
TAKING(part_from, part, take_from)

/* ------------------------------------------------------------------ groups */

static PyObject *
do_not_belong_together(void)
{
    PyErr_SetString(PyExc_ValueError, "lists that belong together are not of equal length");
    return NULL;
}

static PyObject *
deal_out(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 5, 5) || !are_lists(args, 2) || !are_lists(args + 3, 2)) {
        return NULL;
    }
    PyObject *keys = args[0], *held = args[1], *key_hands = args[3], *held_hands = args[4];
    Py_ssize_t prime = PyLong_AsSsize_t(args[2]);
    if (prime == -1 && PyErr_Occurred()) {
        return NULL;
    }
    Py_ssize_t partitions = PyList_GET_SIZE(key_hands);
    if (prime < 1 || partitions < 1 || PyList_GET_SIZE(held_hands) != partitions ||
        PyList_GET_SIZE(keys) != PyList_GET_SIZE(held)) {
        return do_not_belong_together();
    }
    for (Py_ssize_t at = 0; at < partitions; at++) {
        PyObject *hands[2] = {PyList_GET_ITEM(key_hands, at), PyList_GET_ITEM(held_hands, at)};
        if (!are_lists(hands, 2)) {
            return NULL;
        }
    }
    for (Py_ssize_t at = 0; at < PyList_GET_SIZE(keys); at++) {
        PyObject *key = PyList_GET_ITEM(keys, at);
        if (!is_plain_key(key)) {
            return PyLong_FromSsize_t(at);
        }
        PyObject *mixed = PyTuple_Pack(1, key);
        if (mixed == NULL) {
            return NULL;
        }
        Py_hash_t hashed = PyObject_Hash(mixed);
        Py_DECREF(mixed);
        if (hashed == -1) {
            return NULL;
        }
        Py_ssize_t home = (Py_ssize_t)(hashed % prime);
        home = (home < 0 ? home + prime : home) % partitions;
        if (PyList_Append(PyList_GET_ITEM(key_hands, home), key) < 0 ||
            PyList_Append(PyList_GET_ITEM(held_hands, home), PyList_GET_ITEM(held, at)) < 0) {
            return NULL;
        }
    }
    Py_RETURN_NONE;
}

static PyObject *
extend_lists(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 4, 4) || !is_dict(args[0]) || !are_lists(args + 1, 1) ||
        !are_lists(args + 3, 1)) {
        return NULL;
    }
    PyObject *groups = args[0], *keys = args[1], *values = args[3];
    PyObject *counts = args[2] == Py_None ? NULL : args[2];
    if (counts != NULL && !are_lists(&counts, 1)) {
        return NULL;
    }
    Py_ssize_t first = 0, at = 0;
    for (; at < PyList_GET_SIZE(keys); at++) {
        Py_ssize_t count = 1;
        if (counts != NULL) {
            count = at < PyList_GET_SIZE(counts)
                        ? PyLong_AsSsize_t(PyList_GET_ITEM(counts, at)) : -1;
            if (count == -1 && PyErr_Occurred()) {
                return NULL;
            }
        }
        PyObject *key = PyList_GET_ITEM(keys, at);
        if (!is_plain_key(key)) {
            return PyLong_FromSsize_t(at);
        }
        PyObject *list = PyDict_GetItemWithError(groups, key);
        if (list == NULL && PyErr_Occurred()) {
            return NULL;
        }
        if (list != NULL && !PyList_CheckExact(list)) {
            return PyLong_FromSsize_t(at);
        }
        if (count < 0 || count > PyList_GET_SIZE(values) - first) {
            return do_not_belong_together();
        }
        PyObject **some = ((PyListObject *)values)->ob_item + first;
        if (list == NULL) {
            if (set_list(groups, key, some, count) < 0) {
                return NULL;
            }
        }
        for (Py_ssize_t of = 0; list != NULL && of < count; of++) {
            if (PyList_Append(list, some[of]) < 0) {
                return NULL;
            }
        }
        first += count;
    }
    if (first != PyList_GET_SIZE(values) || (counts != NULL && PyList_GET_SIZE(counts) != at)) {
        return do_not_belong_together();
    }
    Py_RETURN_NONE;
}

static PyObject *
joined(PyObject *Py_UNUSED(module), PyObject *lists)
{
    if (!are_lists(&lists, 1)) {
        return NULL;
    }
    Py_ssize_t count = PyList_GET_SIZE(lists), total = 0, done = 0;
    for (Py_ssize_t at = 0; at < count; at++) {
        if (!PyList_CheckExact(PyList_GET_ITEM(lists, at))) {
            Py_RETURN_NONE;
        }
        total += PyList_GET_SIZE(PyList_GET_ITEM(lists, at));
    }
    PyObject *all = PyList_New(total);
    for (Py_ssize_t at = 0; all != NULL && at < count; at++) {
        PyObject *some = PyList_GET_ITEM(lists, at);
        for (Py_ssize_t of = 0; of < PyList_GET_SIZE(some) && done < total; of++) {
            PyObject *item = PyList_GET_ITEM(some, of);
            PyList_SET_ITEM(all, done++, Py_NewRef(item));
        }
    }
    if (all != NULL && done < total) { /* somebody has shortened one meanwhile */
        Py_DECREF(all);
        return do_not_belong_together();
    }
    return all;
}

static PyObject *
kinds_of(PyObject *Py_UNUSED(module), PyObject *given)
{
    PyObject *values = PySequence_Fast(given, "values are given together");
    PyObject *kinds = values == NULL ? NULL : PySet_New(NULL);
    PyTypeObject *last = NULL; /* is in the set, and so alive */
    for (Py_ssize_t at = 0; kinds != NULL && at < PySequence_Fast_GET_SIZE(values); at++) {
        if (at + AHEAD < PySequence_Fast_GET_SIZE(values)) {
            __builtin_prefetch(PySequence_Fast_GET_ITEM(values, at + AHEAD));
        }
        PyTypeObject *kind = Py_TYPE(PySequence_Fast_GET_ITEM(values, at));
        if (kind != last) {
            Py_INCREF(kind); /* a metaclass may have a __hash__ or __eq__ in Python */
            int failed = PySet_Add(kinds, (PyObject *)kind) < 0;
            Py_DECREF(kind);
            if (failed) {
                Py_CLEAR(kinds);
            }
            last = kind;
        }
    }
    Py_XDECREF(values);
    return kinds;
}

/* ------------------------------------------------------------------ sorting */

/* A pair with the first 8 characters of its key, which mostly tell the order without a look at the key. */
typedef struct {
    uint64_t first;
    PyObject *key, *value;
    size_t number; /* pairs with equal keys stay as they came */
} Sorted;

static int
compared(const void *one, const void *other)
{
    const Sorted *a = one, *b = other;
    if (a->first != b->first) {
        return a->first < b->first ? -1 : 1;
    }
    Py_ssize_t a_length = PyUnicode_GET_LENGTH(a->key), b_length = PyUnicode_GET_LENGTH(b->key);
    size_t both = (size_t)(a_length < b_length ? a_length : b_length);
    int order = memcmp(PyUnicode_1BYTE_DATA(a->key), PyUnicode_1BYTE_DATA(b->key), both);
    if (order == 0) {
        order = a_length != b_length ? (a_length < b_length ? -1 : 1) : a->number < b->number ? -1 : 1;
    }
    return order;
}

static PyObject *
sort_pairs(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 2, 2) || !are_lists(args, 2)) {
        return NULL;
    }
    Py_ssize_t count = PyList_GET_SIZE(args[0]);
    PyObject **keys = ((PyListObject *)args[0])->ob_item, **values = ((PyListObject *)args[1])->ob_item;
    if (PyList_GET_SIZE(args[1]) != count) {
        return do_not_belong_together();
    }
    Sorted *pairs = PyMem_RawMalloc(((size_t)count + 1) * sizeof(Sorted));
    if (pairs == NULL) {
        return PyErr_NoMemory();
    }
    for (Py_ssize_t at = 0; at < count; at++) {
        if (at + AHEAD < count) {
            __builtin_prefetch(keys[at + AHEAD]);
        }
        PyObject *key = keys[at];
        if (!PyUnicode_CheckExact(key) || PyUnicode_KIND(key) != PyUnicode_1BYTE_KIND) {
            PyMem_RawFree(pairs);
            Py_RETURN_FALSE;
        }
        const unsigned char *text = PyUnicode_1BYTE_DATA(key);
        Py_ssize_t length = PyUnicode_GET_LENGTH(key);
        uint64_t first = 0;
        for (Py_ssize_t place = 0; place < 8; place++) {
            first = first << 8 | (place < length ? text[place] : 0);
        }
        pairs[at] = (Sorted){first, key, values[at], (size_t)at};
    }
    qsort(pairs, (size_t)count, sizeof(Sorted), compared);
    for (Py_ssize_t at = 0; at < count; at++) {
        keys[at] = pairs[at].key;
        values[at] = pairs[at].value;
    }
    PyMem_RawFree(pairs);
    Py_RETURN_TRUE;
}

/* ------------------------------------------------------------------ results */

static PyObject *
dump_lists(PyObject *Py_UNUSED(module), PyObject *lists)
{
    if (!PyTuple_CheckExact(lists) || PyTuple_GET_SIZE(lists) < 1 || PyTuple_GET_SIZE(lists) > 3) {
        Py_RETURN_NONE;
    }
    PyObject **items = ((PyTupleObject *)lists)->ob_item;
    return are_lists(items, PyTuple_GET_SIZE(lists)) ? pickle_of_lists(items, PyTuple_GET_SIZE(lists)) : NULL;
}

/* The characters of a line in UTF-8; NULL: it is no plain str, or has a line end or half a surrogate pair. */
static const char *
text_of_line(PyObject *line, Py_ssize_t *bytes)
{
    const char *text = PyUnicode_CheckExact(line) ? PyUnicode_AsUTF8AndSize(line, bytes) : NULL;
    if (text == NULL) {
        PyErr_Clear();
        return NULL;
    }
    return memchr(text, '\n', (size_t)*bytes) || memchr(text, '\r', (size_t)*bytes) ? NULL : text;
}

static PyObject *
add_lines(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 2, 2) || !PyByteArray_Check(args[0])) {
        return PyErr_Occurred() ? NULL : PyErr_Format(PyExc_TypeError, "lines are added to a bytearray");
    }
    int is_list = PyList_CheckExact(args[1]);
    Py_ssize_t count = is_list ? PyList_GET_SIZE(args[1]) : 1, size = PyByteArray_GET_SIZE(args[0]), more = 0, bytes;
    PyObject *const *lines = is_list ? ((PyListObject *)args[1])->ob_item : &args[1];
    for (Py_ssize_t at = 0; at < count; at++) {
        if (text_of_line(lines[at], &bytes) == NULL) {
            Py_RETURN_FALSE;
        }
        more += bytes + 1;
    }
    if (PyByteArray_Resize(args[0], size + more) < 0) {
        return NULL;
    }
    char *to = PyByteArray_AS_STRING(args[0]) + size;
    for (Py_ssize_t at = 0; at < count; at++) {
        const char *text = PyUnicode_AsUTF8AndSize(lines[at], &bytes);
        memcpy(to, text, (size_t)bytes);
        to[bytes] = '\n';
        to += bytes + 1;
    }
    Py_RETURN_TRUE;
}

static PyObject *
load_lists(PyObject *Py_UNUSED(module), PyObject *given)
{
    Py_buffer data;
    if (PyObject_GetBuffer(given, &data, PyBUF_SIMPLE) < 0) {
        return NULL;
    }
    const char *end = (const char *)data.buf + data.len;
    PyObject *value = value_of_pickle(data.buf, &end);
    PyBuffer_Release(&data);
    return value == NULL && !PyErr_Occurred() ? Py_NewRef(Py_None) : value;
}

static PyObject *
take_results(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 3, 3) || !is_dict(args[0])) {
        return NULL;
    }
    Py_ssize_t start = PyLong_AsSsize_t(args[2]);
    Py_buffer data;
    if ((start == -1 && PyErr_Occurred()) || PyObject_GetBuffer(args[1], &data, PyBUF_SIMPLE) < 0) {
        return NULL;
    }
    const char *first = data.buf, *end = first + data.len, *at = first + start;
    int taken = 1;
    if (start < 0 || start > data.len) {
        PyErr_SetString(PyExc_ValueError, "the start is not within the data");
        taken = -1;
    }
    while (taken > 0) {
        start = at - first;
        taken = PyErr_CheckSignals() < 0 ? -1 : take_pickle(args[0], &at, end);
    }
    PyBuffer_Release(&data);
    return taken < 0 ? NULL : PyLong_FromSsize_t(start);
}

/* ------------------------------------------------------------------ memory */

/* It would give back each large block, and the system would clear the next one, page by page. */
static PyObject *
keep_freed(PyObject *Py_UNUSED(module), PyObject *bytes_max)
{
    long most = PyLong_AsLong(bytes_max);
    if (most == -1 && PyErr_Occurred()) {
        return NULL;
    }
#ifdef __GLIBC__
    mallopt(M_MMAP_THRESHOLD, (int)(most < 32 << 20 ? most : 32 << 20)); /* more is refused */
    mallopt(M_TRIM_THRESHOLD, (int)(most < INT_MAX ? most : INT_MAX));
#endif
    Py_RETURN_NONE;
}

#if defined(MADV_HUGEPAGE) && defined(MADV_FREE)
/* Python keeps small objects in arenas of 1 MiB. Two that lie side by side fill a huge page, which the system
 * clears at once, and for which the processor's tables need one entry instead of 512. */
#define ARENA_BYTES ((size_t)1 << 20)
#define HUGE_PAGE_BYTES (2 * ARENA_BYTES)

static PyObjectArenaAllocator usual;
static char *next_arena; /* an unused one, to take next or to free; interpreters may take it at the same time */

static char *
map_memory(size_t size)
{
    return mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
}

/* Mostly right below the one before, and then the system sees one area: a process can have some ten thousand. */
static char *
map_huge_page(void)
{
    char *got = map_memory(HUGE_PAGE_BYTES);
    if (got == MAP_FAILED || ((uintptr_t)got & (HUGE_PAGE_BYTES - 1)) == 0) {
        return got;
    }
    munmap(got, HUGE_PAGE_BYTES);
    got = map_memory(2 * HUGE_PAGE_BYTES);
    if (got == MAP_FAILED) {
        return got;
    }
    size_t before = -(uintptr_t)got & (HUGE_PAGE_BYTES - 1);
    if (before) {
        munmap(got, before);
    }
    munmap(got + before + HUGE_PAGE_BYTES, HUGE_PAGE_BYTES - before);
    return got + before;
}

static void *
arena_on_huge_page(void *context, size_t size)
{
    char *arena = size == ARENA_BYTES ? __atomic_exchange_n(&next_arena, NULL, __ATOMIC_ACQ_REL) : NULL;
    if (arena != NULL) {
        return arena;
    }
    arena = size == ARENA_BYTES ? map_huge_page() : MAP_FAILED;
    if (arena == MAP_FAILED) {
        return usual.alloc(context, size);
    }
    madvise(arena, HUGE_PAGE_BYTES, MADV_HUGEPAGE);
    char *other = __atomic_exchange_n(&next_arena, arena + ARENA_BYTES, __ATOMIC_ACQ_REL);
    if (other != NULL) {
        munmap(other, ARENA_BYTES);
    }
    return arena;
}

/* While one half of a huge page is in use, the system keeps the other one too, and the container pays for it. So a
 * half that is free waits for the other. If another arena comes first, the page is split, by MADV_FREE for this half. */
static void
free_arena(void *context, void *arena, size_t size)
{
    if (size != ARENA_BYTES) {
        usual.free(context, arena, size);
        return;
    }
    char *first = __atomic_exchange_n(&next_arena, arena, __ATOMIC_ACQ_REL);
    if (first == NULL) {
        return;
    }
    char *second = arena;
    if (((uintptr_t)first ^ (uintptr_t)second) == ARENA_BYTES
        && __atomic_compare_exchange_n(&next_arena, &second, NULL, 0, __ATOMIC_ACQ_REL, __ATOMIC_ACQUIRE)) {
        usual.free(context, first < second ? first : second, HUGE_PAGE_BYTES);
        return;
    }
    madvise(first, ARENA_BYTES, MADV_FREE);
    usual.free(context, first, ARENA_BYTES);
}
#endif

static PyObject *
use_huge_pages(PyObject *Py_UNUSED(module), PyObject *wanted)
{
    int begins = PyObject_IsTrue(wanted);
    if (begins < 0) {
        return NULL;
    }
#if defined(MADV_HUGEPAGE) && defined(MADV_FREE)
    if (usual.alloc == NULL) {
        PyObject_GetArenaAllocator(&usual);
    }
    PyObjectArenaAllocator ours = {usual.ctx, begins ? arena_on_huge_page : usual.alloc, free_arena};
    PyObject_SetArenaAllocator(&ours);
#endif
    Py_RETURN_NONE;
}

/* ------------------------------------------------------------------ the module */

#define FAST(name) {#name, (PyCFunction)(void (*)(void))name, METH_FASTCALL, NULL}

static PyMethodDef functions[] = {
    FAST(add_pairs),
    FAST(add_from),
    FAST(append_pairs),
    FAST(append_from),
    FAST(part_pairs),
    FAST(part_from),
    FAST(deal_out),
    FAST(extend_lists),
    {"joined", joined, METH_O, NULL},
    {"kinds_of", kinds_of, METH_O, NULL},
    FAST(sort_pairs),
    {"dump_lists", dump_lists, METH_O, NULL},
    {"load_lists", load_lists, METH_O, NULL},
    FAST(take_results),
    FAST(add_lines),
    {"keep_freed", keep_freed, METH_O, NULL},
    {"use_huge_pages", use_huge_pages, METH_O, NULL},
    {NULL, NULL, 0, NULL},
};

int
add_type(PyObject *module, PyType_Spec *spec)
{
    PyObject *type = PyType_FromModuleAndSpec(module, spec, NULL);
    if (type == NULL) {
        return -1;
    }
    int failed = PyModule_AddType(module, (PyTypeObject *)type);
    Py_DECREF(type);
    return failed;
}

/* To be raised with what these functions take and give; kernel.py has no use for another. */
#define VERSION 15

static int
begin_module(PyObject *made)
{
    int failed = PyModule_AddIntConstant(made, "VERSION", VERSION) < 0;
    failed = failed || add_table_type(made) < 0 || add_pairs_type(made) < 0 || add_lookup_type(made) < 0;
    return failed || add_lines_of_text(made) < 0 || add_maps(made) < 0 ? -1 : 0;
}

static PyModuleDef_Slot slots[] = {{Py_mod_exec, begin_module}, {0, NULL}};

static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT,
    .m_name = "map_reduce._kernel",
    .m_doc = "The innermost loops, compiled; see kernel.py.",
    .m_size = 0,
    .m_methods = functions,
    .m_slots = slots,
};

PyMODINIT_FUNC
PyInit__kernel(void)
{
    return PyModuleDef_Init(&module);
}
