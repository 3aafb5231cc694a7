/* See table.h. */

#include "pickles.h"
#include "table.h"

#include <sys/mman.h>

struct Chunk {
    Chunk *before;
    size_t bytes, taken;
    char characters[];
};

#define SLOTS_AT_FIRST 256
#define HUGE_PAGE_BYTES ((size_t)2 << 20)
#define CHUNK_BYTES ((size_t)1 << 16)

static size_t
used_max_of(size_t slots)
{
    return slots / 8 * 5;
}

/* Of all tables: memory that Python's count of objects says nothing of. */
static size_t held_by_all;

void
hold(size_t *held_bytes, size_t now)
{
    held_by_all += now - *held_bytes;
    *held_bytes = now;
}

/* ------------------------------------------------------------------ adding */

uint64_t
hash_of_long(const uint64_t seeds[2], const char *at, size_t bytes)
{
    const char *last = at + bytes - 16;
    uint64_t hash = seeds[0] ^ bytes;
    for (; at < last; at += 16) {
        hash = mixed(read_8(at) ^ seeds[1], read_8(at + 8) ^ hash);
    }
    hash = mixed(read_8(last) ^ seeds[1], read_8(last + 8) ^ hash);
    return mixed(hash ^ seeds[0], seeds[1] | 1);
}

static uint64_t
hash_of(const Table *table, const Slot *slot)
{
    return bytes_of(slot->kind) > 16 ? slot->a
                                     : hash_of_short(table->seeds, slot->a, slot->b, slot->kind);
}

/* Free slots, each within one line of the processor's cache; ``memory`` is what to free. malloc keeps it for the next
 * task's table (keep_freed in kernel.c). A large table lies on huge pages: its slots are visited in no order, so that
 * with small ones the processor would mostly have to find out first where the page is. */
static Slot *
new_slots(size_t count, void **memory)
{
    size_t bytes = count * sizeof(Slot), unit = bytes < HUGE_PAGE_BYTES ? sizeof(Slot) : HUGE_PAGE_BYTES;
    char *got = *memory = PyMem_RawMalloc(bytes + unit); /* glibc's aligned_alloc may never use it again */
    if (got == NULL) {
        return NULL;
    }
    got += -(uintptr_t)got % unit;
#ifdef MADV_HUGEPAGE
    if (unit == HUGE_PAGE_BYTES) {
        madvise(got, bytes, MADV_HUGEPAGE);
    }
#endif
    return memset(got, 0, bytes);
}

/* Replace the table's slots. */
static void
set_slots(Table *table, Slot *slots, void *memory, size_t count)
{
    PyMem_RawFree(table->memory);
    table->memory = memory;
    table->slots = slots;
    table->mask = count - 1;
    table->used_max = used_max_of(count);
}

static int
grow(Table *table)
{
    size_t count = 2 * (table->mask + 1), mask = count - 1;
    void *memory;
    Slot *slots = new_slots(count, &memory);
    if (slots == NULL) {
        return -1;
    }
    for (size_t old = 0; old <= table->mask; old++) {
        Slot *slot = &table->slots[old];
        if (slot->kind) {
            size_t at = hash_of(table, slot) & mask;
            while (slots[at].kind) {
                at = (at + 1) & mask;
            }
            slots[at] = *slot;
        }
    }
    set_slots(table, slots, memory, count);
    hold(&table->held_bytes, table->held_bytes + count / 2 * sizeof(Slot));
    return 0;
}

/* A copy of a long key's characters, which stays. NULL: there is no memory. */
static const char *
kept(Table *table, const char *key, size_t bytes)
{
    Chunk *chunk = table->chunks;
    if (chunk == NULL || chunk->bytes - chunk->taken < bytes) {
        size_t size = bytes > CHUNK_BYTES / 4 ? bytes : CHUNK_BYTES;
        chunk = PyMem_RawMalloc(sizeof(Chunk) + size);
        if (chunk == NULL) {
            return NULL;
        }
        *chunk = (Chunk){table->chunks, size, 0};
        table->chunks = chunk;
        hold(&table->held_bytes, table->held_bytes + sizeof(Chunk) + size);
    }
    char *copy = chunk->characters + chunk->taken;
    memcpy(copy, key, bytes);
    chunk->taken += bytes;
    return copy;
}

/* 1: added; 0: refused; -1: there is no memory. */
static int
add_one(Table *table, Staged *pair)
{
    size_t bytes = bytes_of(pair->kind);
    for (size_t at = pair->hash & table->mask;; at = (at + 1) & table->mask) {
        Slot *slot = &table->slots[at];
        if (slot->kind == pair->kind && slot->a == pair->a &&
            (bytes <= 16 ? slot->b == pair->b
                         : !memcmp((char *)(uintptr_t)slot->b, (char *)(uintptr_t)pair->b, bytes))) {
            int64_t sum;
            if (__builtin_add_overflow(slot->sum, pair->value, &sum)) {
                return 0;
            }
            slot->sum = sum;
            pair->number = slot->number;
            return 1;
        }
        if (slot->kind == 0) {
            uint64_t b = pair->b;
            if (table->used == UINT32_MAX) {
                return 0;
            }
            if (table->used == table->used_max) {
                return grow(table) < 0 ? -1 : add_one(table, pair);
            }
            if (bytes > 16) {
                b = (uint64_t)(uintptr_t)kept(table, (char *)(uintptr_t)b, bytes);
                if (b == 0) {
                    return -1;
                }
            }
            pair->number = (uint32_t)table->used++;
            *slot = (Slot){pair->a, b, pair->value, pair->kind, pair->number};
            return 1;
        }
    }
}

static void
forget_order(Table *table)
{
    PyMem_RawFree(table->order);
    table->order = NULL;
}

int
add_staged(Table *table)
{
    int count = table->staged, done = 0;
    table->staged = 0;
    if (table->order != NULL) {
        forget_order(table);
    }
    for (; done < count; done++) {
        int added = add_one(table, &table->group[done]);
        if (added <= 0) {
            return added < 0 ? -1 : done;
        }
    }
    return done;
}

/* ------------------------------------------------------------------ pairs of Python's */

/* Whether it is a plain str, which is staged then. */
static int
stage_str(Table *table, PyObject *key, int64_t value)
{
    if (!PyUnicode_CheckExact(key)) {
        return 0;
    }
#if PY_VERSION_HEX < 0x030C0000
    if (PyUnicode_READY(key) < 0) {
        PyErr_Clear(); /* for want of memory, as whoever is left with it will find */
        return 0;
    }
#endif
    if ((size_t)PyUnicode_GET_LENGTH(key) > KEY_BYTES_MAX / 4) {
        return 0;
    }
    stage_text(table, key, value);
    return 1;
}

/* A value that was looked at, which is mostly the next one, too: it must not be freed meanwhile. */
typedef struct {
    PyObject *object;
    int64_t value;
} Seen;

static int
stage_pair(Table *table, PyObject *pair, Seen *seen)
{
    if (!PyTuple_CheckExact(pair) || PyTuple_GET_SIZE(pair) != 2) {
        return 0;
    }
    PyObject *value = PyTuple_GET_ITEM(pair, 1);
    if (value != seen->object && !table->counts) {
        int overflow;
        if (!PyLong_CheckExact(value)) {
            return 0;
        }
        seen->value = PyLong_AsLongLongAndOverflow(value, &overflow);
        seen->object = overflow ? NULL : value;
        if (overflow) {
            return 0;
        }
    }
    return stage_str(table, PyTuple_GET_ITEM(pair, 0), table->counts ? 1 : seen->value);
}

static PyObject *
table_add(Table *table, PyObject *pairs)
{
    if (!PyList_CheckExact(pairs)) {
        return PyLong_FromLong(0);
    }
    Py_ssize_t done = 0;
    while (done < PyList_GET_SIZE(pairs)) {
        Seen seen = {NULL, 0};
        Py_ssize_t most = PyList_GET_SIZE(pairs) - done;
        int staged = 0, count = most < GROUP ? (int)most : GROUP;
        while (staged < count && stage_pair(table, PyList_GET_ITEM(pairs, done + staged), &seen)) {
            staged++;
        }
        int added = add_staged(table);
        if (added < 0) {
            return PyErr_NoMemory();
        }
        done += added;
        if (added < count) {
            return PyLong_FromSsize_t(done);
        }
        if (breathe(done) < 0) {
            return NULL;
        }
    }
    Py_RETURN_NONE;
}

static PyObject *
table_add_from(Table *table, PyObject *pairs)
{
    if (!PyIter_Check(pairs)) {
        PyErr_SetString(PyExc_TypeError, "pairs are taken from an iterator");
        return NULL;
    }
    PyObject *held[GROUP];
    Py_ssize_t done = 0;
    for (;;) {
        Seen seen = {NULL, 0};
        int staged = 0, taken = 0;
        while (staged == taken && taken < GROUP && (held[taken] = PyIter_Next(pairs)) != NULL) {
            staged += stage_pair(table, held[taken++], &seen);
        }
        int failed = PyErr_Occurred() != NULL;
        int added = add_staged(table);
        if (added < 0) {
            PyErr_NoMemory();
            failed = 1;
        }
        PyObject *left = failed || added == taken ? NULL : PyTuple_New(taken - added);
        for (int at = 0; at < taken; at++) {
            if (left != NULL && at >= added) {
                PyTuple_SET_ITEM(left, at - added, held[at]);
            }
            else {
                Py_DECREF(held[at]);
            }
        }
        if (failed || added < taken) {
            return left;
        }
        done += added;
        if (taken < GROUP) {
            return PyLong_FromSsize_t(done);
        }
        if (breathe(done) < 0) {
            return NULL;
        }
    }
}

/* Pairs that are staged, and must not be freed until they are added. */
typedef struct {
    PyObject *pairs[GROUP];
    int count;
} Held;

/* 1: all are added; 0: the first that is still held cannot be; -1: an exception. */
static int
add_held(Table *table, Held *held)
{
    int count = held->count, added = add_staged(table);
    held->count = 0;
    for (int at = 0; at < count; at++) {
        if (added < 0 || at < added) {
            Py_DECREF(held->pairs[at]);
        }
        else {
            held->pairs[held->count++] = held->pairs[at];
        }
    }
    if (added < 0) {
        PyErr_NoMemory();
        return -1;
    }
    return held->count == 0;
}

/* The pairs of a list from number ``done`` on; as add_held. The last ones may only be staged. */
static int
hold_pairs(Table *table, Held *held, PyObject *pairs, Py_ssize_t *done)
{
    Seen seen = {NULL, 0};
    while (*done < PyList_GET_SIZE(pairs)) {
        PyObject *pair = PyList_GET_ITEM(pairs, *done);
        if (!stage_pair(table, pair, &seen)) {
            return 0;
        }
        held->pairs[held->count++] = Py_NewRef(pair);
        ++*done;
        int all = held->count < GROUP ? 1 : add_held(table, held);
        if (all <= 0) {
            return all;
        }
        if (*done % GROUP == 0) {
            seen.object = NULL; /* others may free it meanwhile */
            if (breathe(*done) < 0) {
                return -1;
            }
        }
    }
    return 1;
}

/* As PyIter_Next, but without a call into the interpreter's library for each item. */
static inline PyObject *
next_of(PyObject *iterator)
{
    PyObject *item = Py_TYPE(iterator)->tp_iternext(iterator);
    if (item == NULL && PyErr_Occurred() && PyErr_ExceptionMatches(PyExc_StopIteration)) {
        PyErr_Clear();
    }
    return item;
}

static PyObject *
table_add_mapped(Table *table, PyObject *args)
{
    PyObject *map, *keys, *values, *record[2], *pairs = NULL;
    if (!PyArg_ParseTuple(args, "OOO", &map, &keys, &values) || !PyIter_Check(keys) || !PyIter_Check(values)) {
        return PyErr_Occurred() ? NULL : PyErr_Format(PyExc_TypeError, "keys and values are taken from iterators");
    }
    Held held = {.count = 0};
    Py_ssize_t calls = 0, done = 0;
    int all = 1;
    vectorcallfunc call = PyFunction_Check(map) ? PyVectorcall_Function(map) : PyObject_Vectorcall;
    while (all > 0 && (record[0] = next_of(keys)) != NULL) {
        if ((record[1] = next_of(values)) == NULL) {
            Py_DECREF(record[0]);
            break;
        }
        done = 0;
        Py_XSETREF(pairs, call(map, record, 2, NULL));
        Py_DECREF(record[0]);
        Py_DECREF(record[1]);
        all = pairs == NULL || breathe(++calls) < 0 ? -1
              : PyList_CheckExact(pairs)            ? hold_pairs(table, &held, pairs, &done)
                                                    : 0;
    }
    if (!PyErr_Occurred() && add_held(table, &held) > 0 && all > 0) {
        Py_XDECREF(pairs);
        Py_RETURN_NONE;
    }
    PyObject *left = PyErr_Occurred() ? NULL : PyList_New(held.count);
    for (int at = 0; at < held.count; at++) {
        if (left != NULL) {
            PyList_SET_ITEM(left, at, held.pairs[at]);
        }
        else {
            Py_DECREF(held.pairs[at]);
        }
    }
    table->staged = 0;
    if (left == NULL) {
        Py_XDECREF(pairs);
        return NULL;
    }
    return Py_BuildValue("(NNn)", left, pairs, done);
}

/* ------------------------------------------------------------------ all values of a key */

static int
make_room_in_log(Table *table, Log *log)
{
    size_t room = log->room ? 2 * log->room : 1 << 10;
    PyObject **values = PyMem_RawRealloc(log->values, room * sizeof *values);
    if (values == NULL) {
        return -1;
    }
    log->values = values;
    uint32_t *numbers = PyMem_RawRealloc(log->numbers, room * sizeof *numbers);
    if (numbers == NULL) {
        return -1;
    }
    log->numbers = numbers;
    hold(&table->held_bytes, table->held_bytes + (room - log->room) * (sizeof *values + sizeof *numbers));
    log->room = room;
    return 0;
}

static PyObject *
table_group(Table *table, PyObject *pairs)
{
    if (!PyList_CheckExact(pairs) || !table->counts) {
        return PyLong_FromLong(0);
    }
    Log *log = &table->log;
    Seen seen = {NULL, 0};
    Py_ssize_t done = 0;
    while (done < PyList_GET_SIZE(pairs)) {
        Py_ssize_t most = PyList_GET_SIZE(pairs) - done;
        int staged = 0, count = most < GROUP ? (int)most : GROUP;
        if (log->room - log->count < GROUP && make_room_in_log(table, log) < 0) {
            return PyErr_NoMemory();
        }
        while (staged < count && stage_pair(table, PyList_GET_ITEM(pairs, done + staged), &seen)) {
            staged++;
        }
        int added = add_staged(table);
        if (added < 0) {
            return PyErr_NoMemory();
        }
        for (int at = 0; at < added; at++) {
            PyObject *value = PyTuple_GET_ITEM(PyList_GET_ITEM(pairs, done + at), 1);
            log->numbers[log->count] = table->group[at].number;
            log->values[log->count++] = Py_NewRef(value);
        }
        done += added;
        if (added < count) {
            return PyLong_FromSsize_t(done);
        }
        if (breathe(done) < 0) {
            return NULL;
        }
    }
    Py_RETURN_NONE;
}

/* ------------------------------------------------------------------ out of the table */

const char *
characters_of(const Slot *slot, char room[16])
{
    size_t bytes = bytes_of(slot->kind);
    if (bytes > 16) {
        return (const char *)(uintptr_t)slot->b;
    }
    memcpy(room, &slot->a, 8);
    memcpy(room + 8, &slot->b, 8);
    return room;
}

PyObject *
str_of(const Slot *slot)
{
    char room[16];
    int width = width_of(slot->kind);
    Py_ssize_t length = (Py_ssize_t)bytes_of(slot->kind) / width;
    return PyUnicode_FromKindAndData(width, characters_of(slot, room), length);
}

uint64_t
home_of_hash(Py_hash_t hash, uint64_t prime)
{
    uint64_t of_tuple = 2870177450012600261u + (uint64_t)(hash == -1 ? -2 : hash) * 14029467366897019727u;
    of_tuple = (of_tuple << 31 | of_tuple >> 33) * 11400714785074694791u;
    of_tuple += 1 ^ (2870177450012600261u ^ 3527539u);
    int64_t rest = (of_tuple == UINT64_MAX ? 1546275796 : (int64_t)of_tuple) % (int64_t)prime;
    return (uint64_t)(rest < 0 ? rest + (int64_t)prime : rest);
}

static uint64_t
home_of(const Slot *slot, uint64_t prime)
{
    char room[16];
    size_t bytes = bytes_of(slot->kind);
    const char *key = characters_of(slot, room);
    return home_of_hash(bytes ? PyHash_GetFuncDef()->hash(key, (Py_ssize_t)bytes) : 0, prime);
}

static PyObject *
table_deal(Table *table, PyObject *args)
{
    Py_ssize_t partitions, prime;
    if (!PyArg_ParseTuple(args, "nn", &partitions, &prime)) {
        return NULL;
    }
    if (partitions < 1 || partitions > UINT32_MAX || prime < 1) {
        PyErr_SetString(PyExc_ValueError, "there is at least one partition, and a prime");
        return NULL;
    }
    forget_order(table);
    size_t *ends = PyMem_RawCalloc((size_t)partitions + 1, sizeof(size_t));
    uint32_t *homes = PyMem_RawMalloc((table->used + 1) * sizeof(uint32_t));
    Slot **came = PyMem_RawMalloc((table->used + 1) * sizeof(Slot *));
    Slot **order = PyMem_RawMalloc((table->used + 1) * sizeof(Slot *));
    PyObject *counts = PyList_New(partitions);
    if (ends == NULL || homes == NULL || came == NULL || order == NULL || counts == NULL) {
        PyErr_NoMemory();
        Py_CLEAR(counts);
        PyMem_RawFree(order);
    }
    else {
        for (size_t at = 0; at <= table->mask; at++) {
            Slot *slot = &table->slots[at];
            if (slot->kind) {
                uint64_t home = partitions == 1 ? 0 : home_of(slot, (uint64_t)prime) % (uint64_t)partitions;
                came[slot->number] = slot;
                homes[slot->number] = (uint32_t)home;
                ends[home + 1]++;
            }
        }
        for (Py_ssize_t at = 0; at < partitions; at++) {
            PyObject *count = PyLong_FromSize_t(ends[at + 1]);
            if (count == NULL) {
                Py_CLEAR(counts);
                break;
            }
            PyList_SET_ITEM(counts, at, count);
            ends[at + 1] += ends[at];
        }
        for (size_t number = 0; counts != NULL && number < table->used; number++) {
            order[ends[homes[number]]++] = came[number];
        }
        table->order = order;
    }
    PyMem_RawFree(ends);
    PyMem_RawFree(homes);
    PyMem_RawFree(came);
    if (counts == NULL) {
        forget_order(table);
    }
    return counts;
}

static PyObject *
table_pickled(Table *table, PyObject *args)
{
    Py_ssize_t first, most, most_bytes;
    int counts;
    if (!PyArg_ParseTuple(args, "nnnp", &first, &most, &most_bytes, &counts)) {
        return NULL;
    }
    if (table->order == NULL || first < 0 || most < 0 || (size_t)first > table->used ||
        (size_t)most > table->used - (size_t)first) {
        PyErr_SetString(PyExc_ValueError, "keys are put in order by deal(), and there are not so many");
        return NULL;
    }
    Slot **slots = table->order + first;
    Py_ssize_t count = 0, bytes = 0;
    while (count < most && (count == 0 || bytes < most_bytes)) {
        if (count + AHEAD < most) {
            __builtin_prefetch(slots[count + AHEAD]);
        }
        bytes += (Py_ssize_t)bytes_of(slots[count++]->kind) + 4;
    }
    PyObject *data = pickle_of(slots, count, counts);
    return data == NULL ? NULL : Py_BuildValue("Nn", data, count);
}

static PyObject *
table_listed(Table *table, PyObject *Py_UNUSED(none))
{
    Log *log = &table->log;
    if (table->order == NULL) {
        PyErr_SetString(PyExc_ValueError, "keys are put in order by deal()");
        return NULL;
    }
    size_t *places = PyMem_RawCalloc(table->used + 1, sizeof(size_t)); /* of the values of each key */
    PyObject *keys = PyList_New((Py_ssize_t)table->used), *counts = PyList_New((Py_ssize_t)table->used);
    PyObject *values = PyList_New((Py_ssize_t)log->count), *all = NULL;
    size_t place = 0, at = 0;
    int failed = places == NULL || keys == NULL || counts == NULL || values == NULL;
    for (; !failed && at < log->count; at++) {
        places[log->numbers[at]]++;
    }
    for (at = 0; !failed && at < table->used; at++) {
        if (at + AHEAD < table->used) {
            __builtin_prefetch(table->order[at + AHEAD]);
        }
        const Slot *slot = table->order[at];
        size_t its_values = places[slot->number];
        PyObject *key = str_of(slot), *count = PyLong_FromSize_t(its_values);
        places[slot->number] = place;
        place += its_values;
        failed = key == NULL || count == NULL;
        PyList_SET_ITEM(keys, (Py_ssize_t)at, key);
        PyList_SET_ITEM(counts, (Py_ssize_t)at, count);
    }
    for (at = 0; !failed && at < log->count; at++) {
        PyList_SET_ITEM(values, (Py_ssize_t)places[log->numbers[at]]++, Py_NewRef(log->values[at]));
    }
    if (!failed) {
        all = PyTuple_Pack(3, keys, counts, values);
    }
    else if (!PyErr_Occurred()) {
        PyErr_NoMemory();
    }
    PyMem_RawFree(places);
    Py_XDECREF(keys);
    Py_XDECREF(counts);
    Py_XDECREF(values);
    return all;
}

/* ------------------------------------------------------------------ into another one */

static PyObject *
table_merge(Table *table, PyObject *given)
{
    Py_buffer data;
    if (PyObject_GetBuffer(given, &data, PyBUF_SIMPLE) < 0) {
        return NULL;
    }
    Lists lists;
    const char *end = (const char *)data.buf + data.len;
    Py_ssize_t done = 0;
    int added = 0, count = 0;
    if (!has_lists(data.buf, end, 1, &lists) || lists.end != end) {
        lists.count = -1;
    }
    while (done < lists.count && added == count) {
        PyObject *decoded = NULL; /* text that is not ASCII ends the group, and is freed after it */
        count = 0;
        while (count < GROUP && done + count < lists.count && decoded == NULL) {
            size_t bytes;
            const char *key = next_key(&lists, &bytes);
            int64_t value = next_value(&lists);
            if (is_ascii(key, (Py_ssize_t)bytes) && bytes <= KEY_BYTES_MAX) {
                stage(table, key, bytes, data.buf, 1, value);
            }
            else {
                decoded = PyUnicode_DecodeUTF8(key, (Py_ssize_t)bytes, "surrogatepass");
                if (decoded == NULL || !stage_str(table, decoded, value)) {
                    count++;
                    break;
                }
            }
            count++;
        }
        added = add_staged(table);
        Py_XDECREF(decoded);
        if (added < 0 || PyErr_Occurred()) {
            break;
        }
        done += added;
    }
    PyBuffer_Release(&data);
    if (added < 0) {
        return PyErr_NoMemory();
    }
    if (PyErr_Occurred()) {
        return NULL;
    }
    if (done == lists.count) {
        Py_RETURN_NONE;
    }
    return PyLong_FromSsize_t(done);
}

/* ------------------------------------------------------------------ the type */

/* Free all that the table holds, but for its slots. */
static void
free_chunks(Table *table)
{
    for (Chunk *chunk = table->chunks; chunk != NULL;) {
        Chunk *before = chunk->before;
        PyMem_RawFree(chunk);
        chunk = before;
    }
    table->chunks = NULL;
    forget_order(table);
    Log log = table->log; /* a value may run code as it goes */
    table->log = (Log){NULL, NULL, 0, 0};
    for (size_t at = 0; at < log.count; at++) {
        Py_DECREF(log.values[at]);
    }
    PyMem_RawFree(log.values);
    PyMem_RawFree(log.numbers);
}

/* -1: there is no memory, and the table is as it was. */
static int
begin(Table *table)
{
    void *memory;
    Slot *slots = new_slots(SLOTS_AT_FIRST, &memory);
    if (slots == NULL) {
        PyErr_NoMemory();
        return -1;
    }
    free_chunks(table);
    set_slots(table, slots, memory, SLOTS_AT_FIRST);
    table->used = 0;
    hold(&table->held_bytes, SLOTS_AT_FIRST * sizeof(Slot));
    return 0;
}

static PyObject *
table_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(named))
{
    const char *seeds;
    Py_ssize_t length;
    int counts = 0;
    if (!PyArg_ParseTuple(args, "y#|p", &seeds, &length, &counts)) {
        return NULL;
    }
    Table *table = (Table *)type->tp_alloc(type, 0);
    if (table == NULL) {
        return NULL;
    }
    if (length != sizeof table->seeds) {
        PyErr_SetString(PyExc_ValueError, "16 bytes are asked for, which nobody knows");
        Py_CLEAR(table);
    }
    else {
        memcpy(table->seeds, seeds, sizeof table->seeds);
        table->counts = counts;
        if (begin(table) < 0) {
            Py_CLEAR(table);
        }
    }
    return (PyObject *)table;
}

static void
table_dealloc(Table *table)
{
    PyTypeObject *type = Py_TYPE(table);
    free_chunks(table);
    PyMem_RawFree(table->memory);
    hold(&table->held_bytes, 0);
    type->tp_free(table);
    Py_DECREF(type);
}

static PyObject *
table_clear(Table *table, PyObject *Py_UNUSED(none))
{
    if (begin(table) < 0) {
        return NULL;
    }
    Py_RETURN_NONE;
}

static Py_ssize_t
table_length(Table *table)
{
    return (Py_ssize_t)table->used;
}

static PyObject *
table_logged(Table *table, PyObject *Py_UNUSED(none))
{
    return PyLong_FromSize_t(table->log.count);
}

static PyObject *
table_held_bytes(PyObject *Py_UNUSED(type), PyObject *Py_UNUSED(none))
{
    return PyLong_FromSize_t(held_by_all);
}

#define METHOD(name, how) {#name, (PyCFunction)(void (*)(void))table_##name, how, NULL}

static PyMethodDef methods[] = {
    METHOD(add, METH_O),
    METHOD(add_from, METH_O),
    METHOD(add_mapped, METH_VARARGS),
    METHOD(group, METH_O),
    METHOD(logged, METH_NOARGS),
    METHOD(listed, METH_NOARGS),
    METHOD(merge, METH_O),
    METHOD(deal, METH_VARARGS),
    METHOD(pickled, METH_VARARGS),
    METHOD(clear, METH_NOARGS),
    METHOD(held_bytes, METH_NOARGS | METH_STATIC),
    {NULL, NULL, 0, NULL},
};

static PyType_Slot type_slots[] = {
    {Py_tp_new, table_new},
    {Py_tp_dealloc, table_dealloc},
    {Py_tp_methods, methods},
    {Py_sq_length, table_length},
    {0, NULL},
};

static PyType_Spec spec = {
    .name = "map_reduce._kernel.Table",
    .basicsize = sizeof(Table),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_IMMUTABLETYPE,
    .slots = type_slots,
};

/* Whether partitions are those that Python's own hash gives: another build may hash otherwise. */
static int
hashes_as_python_does(void)
{
    static const char *const probes[] = {"", "a", "seventh", "a key of more than sixteen bytes"};
    for (size_t at = 0; at < sizeof probes / sizeof *probes; at++) {
        size_t bytes = strlen(probes[at]);
        Slot slot = {0, (uint64_t)(uintptr_t)probes[at], 0, kind_of(bytes, 1), 0};
        if (bytes <= 16) {
            load(probes[at], bytes, probes[at], &slot.a, &slot.b);
        }
        PyObject *key = Py_BuildValue("(s)", probes[at]);
        Py_hash_t hash = key == NULL ? -1 : PyObject_Hash(key);
        Py_XDECREF(key);
        if (hash == -1) {
            return -1;
        }
        Py_hash_t rest = hash % INT32_MAX;
        if (home_of(&slot, INT32_MAX) != (uint64_t)(rest < 0 ? rest + INT32_MAX : rest)) {
            return 0;
        }
    }
    return 1;
}

int
add_table_type(PyObject *module)
{
    int same = hashes_as_python_does();
    if (same <= 0) {
        if (same == 0) {
            PyErr_SetString(PyExc_ImportError, "this Python hashes text in another way");
        }
        return -1;
    }
    return add_type(module, &spec);
}
