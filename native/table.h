/* A table of str keys and the sums of their ints: what a word count does for each word.
 *
 * A dict of Python's costs an object for each key and each sum, and three places in memory to look at
 * for each pair. Here a pair costs one: the slot holds the key's characters and its sum.
 *
 *     slot │ a, b: characters │ sum │ kind: width and length │ number: the how many-th new key │
 *
 * - A key of up to 16 bytes stands in a and b, with zeros after it (load()). A longer one
 *   has its hash in a, and in b the address of its characters, which the table keeps.
 * - Keys are the characters as Python holds them, 1, 2 or 4 bytes wide. A str has the narrowest width
 *   that will do, so equal strs have equal bytes.
 * - The slots of some pairs are fetched together: stage() hashes a pair and asks for its slot, and only
 *   then add_staged() adds them. What it waits for is one slot, not one for each pair.
 * - Seeds that nobody knows keep chosen keys from colliding. Which partition a key goes to is told by
 *   Python's own hash, so that equal keys meet however they were added up.
 * - What is not a plain str with an int of 64 bits is refused, at its place. The Python code takes the
 *   table's keys over then, and goes on with a dict.
 * - A table may hold all values of its keys in place of sums: group() keeps a log of them as they come, with
 *   the numbers of their keys, and in the end listed() deals it out by counting.
 * - Out of the table come pickles, of the very form that pickle writes (pickles.h). So whoever reads map
 *   outputs or results needs to know nothing of it; merge() reads them faster.
 *
 * To feed it from C: stage() up to GROUP pairs whose characters stay where they are, then add_staged(),
 * and again. It needs the interpreter's lock only where it runs out of memory.
 */

#ifndef MAP_REDUCE_TABLE_H
#define MAP_REDUCE_TABLE_H

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <string.h>

typedef struct {
    uint64_t a, b;
    int64_t sum;
    uint32_t kind; /* 0: the slot is free */
    uint32_t number;
} Slot;

#define GROUP 16
#define AHEAD 8 /* what is gone through in order, and lies all over memory, is fetched so long before its turn */

typedef struct {
    uint64_t a, b, hash;
    int64_t value;
    uint32_t kind;
    uint32_t number;      /* of the key, once the pair is added */
} Staged;

/* Values as they came, each with the number of its key. */
typedef struct {
    PyObject **values;
    uint32_t *numbers;
    size_t count, room;
} Log;

typedef struct Chunk Chunk;

typedef struct {
    PyObject_HEAD
    Slot *slots;
    void *memory;         /* in which they lie */
    size_t mask;          /* slots, less one */
    size_t used, used_max;
    size_t held_bytes;    /* by slots and chunks */
    uint64_t seeds[2];
    Chunk *chunks;        /* with the characters of long keys */
    int counts;           /* each pair counts 1, whatever its value */
    int staged;
    Staged group[GROUP];
    Slot **order;         /* the keys as deal() put them; NULL: they have changed since */
    Log log;              /* of group() */
} Table;

/* A kind is 1 + (bytes << 2 | code), with the code of a width: 1: 0, 2: 1, 4: 2. */
#define KEY_BYTES_MAX ((size_t)1 << 29)

static inline uint32_t
kind_of(size_t bytes, int width)
{
    return 1 + ((uint32_t)bytes << 2 | (uint32_t)width >> 1);
}

static inline size_t
bytes_of(uint32_t kind)
{
    return (kind - 1) >> 2;
}

static inline int
width_of(uint32_t kind)
{
    return 1 << ((kind - 1) & 3);
}

static inline uint64_t
read_8(const char *at)
{
    uint64_t got;
    memcpy(&got, at, 8);
    return got;
}

static inline uint64_t
read_4(const char *at)
{
    uint32_t got;
    memcpy(&got, at, 4);
    return got;
}

/* Up to 16 bytes, and zeros after them, as two numbers. Without branches, since nobody can foretell the length of a
 * word: the 16 bytes that end where it ends are read, but nothing before ``from``. */
static inline void
load(const char *at, size_t bytes, const char *from, uint64_t *a, uint64_t *b)
{
#if __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__
    if (bytes && at + bytes - from >= 16) {
        const char *last = at + bytes - 16;
        unsigned __int128 both = (unsigned __int128)read_8(last + 8) << 64 | read_8(last);
        both >>= 8 * (16 - bytes);
        *a = (uint64_t)both;
        *b = (uint64_t)(both >> 64);
        return;
    }
#endif
    char copy[16] = {0};
    memcpy(copy, at, bytes);
    *a = read_8(copy);
    *b = read_8(copy + 8);
}

static inline uint64_t
mixed(uint64_t x, uint64_t y)
{
    unsigned __int128 product = (unsigned __int128)x * y;
    return (uint64_t)product ^ (uint64_t)(product >> 64);
}

static inline uint64_t
hash_of_short(const uint64_t seeds[2], uint64_t a, uint64_t b, uint32_t kind)
{
    return mixed(mixed(a ^ seeds[0], b ^ seeds[1]) ^ kind, seeds[1] | 1);
}

uint64_t hash_of_long(const uint64_t seeds[2], const char *at, size_t bytes);

/* Put a pair beside the others of its group, of which there may be GROUP. What is before the key, from ``from`` on, can
 * be read. */
static inline void
stage(Table *table, const char *key, size_t bytes, const char *from, int width, int64_t value)
{
    Staged *pair = &table->group[table->staged++];
    pair->kind = kind_of(bytes, width);
    pair->value = value;
    if (bytes <= 16) {
        load(key, bytes, from, &pair->a, &pair->b);
        pair->hash = hash_of_short(table->seeds, pair->a, pair->b, pair->kind);
    }
    else {
        pair->a = pair->hash = hash_of_long(table->seeds, key, bytes);
        pair->b = (uint64_t)(uintptr_t)key;
    }
    __builtin_prefetch(&table->slots[pair->hash & table->mask], 1);
}

/* The same with a plain str. */
static inline void
stage_text(Table *table, PyObject *key, int64_t value)
{
    int width = PyUnicode_KIND(key);
    const char *data = PyUnicode_DATA(key);
    const char *from = PyUnicode_IS_COMPACT(key) ? (const char *)key : data; /* the object, whose characters follow */
    stage(table, data, (size_t)PyUnicode_GET_LENGTH(key) * (size_t)width, from, width, value);
}

/* Add the group, and begin a new one: how many were added. Fewer than there are: the next would leave 64
 * bits, or there are too many keys; -1: there is no memory, which is for the caller to raise. */
int add_staged(Table *table);

/* hash((key,)) % prime, as keys.py has it, from the key's own hash; of a tuple's see Objects/tupleobject.c. */
uint64_t home_of_hash(Py_hash_t hash, uint64_t prime);

/* Something that counts as a table's takes up so much now; ``held_bytes`` is what it took up before. */
void hold(size_t *held_bytes, size_t now);

/* Add the type Table to the module. -1: an exception. */
int add_table_type(PyObject *module);

/* Of kernel.c: make a type, and add it to the module. -1: an exception. */
int add_type(PyObject *module, PyType_Spec *spec);

/* Of kernel.c: called with the number of pairs done, lets others have their turn every so often. -1: an
 * exception, of a signal's handler. */
int breathe(Py_ssize_t done);

#endif
