/* A hash table that sums integer values by key, as a word count does for each word.
 *
 * A Python dict needs an object for each key and each sum, and three memory accesses per pair. This table needs one
 * access per pair, because the slot holds both the key's characters and its sum.
 *
 *     slot │ a, b: characters │ sum │ kind: width and length │ number: order of insertion │
 *
 * - A key of up to 16 bytes is stored in a and b, padded with zeros (load_short_key()). For a longer key, a is its
 *   hash and b points to a copy of its characters, which the table owns.
 * - String keys are stored in Python's internal representation, with 1, 2 or 4 bytes per character. A str always
 *   uses the narrowest possible width, so equal strings have equal bytes.
 * - Any other key, such as an int, a tuple or a date, is stored as its pickle item (keys.h).
 * - Pairs are added in groups. stage() hashes a pair and prefetches its slot, and add_staged() then adds the whole
 *   group. The CPU therefore waits for memory once per group instead of once per pair.
 * - Random seeds prevent an attacker from choosing keys that collide. A key's partition depends on Python's own
 *   hash, so equal keys go to the same partition whether a table or a dict summed them.
 * - The table rejects the first pair that is not a supported key with a 64-bit int. The Python code then takes over
 *   the table's keys and falls back to a dict.
 * - A table can hold all values of its keys instead of sums. group() logs the values in insertion order with their
 *   key ids, and listed() orders the log with a counting sort.
 * - The table's contents are written as ordinary pickles (pickles.h), so readers of map outputs and results need not
 *   know about the table, although merge() reads these pickles faster.
 *
 * To add pairs from C, call stage() for up to GROUP pairs whose key bytes will not move, call add_staged(), and
 * repeat. This requires the GIL only if memory runs out.
 */

#ifndef MAP_REDUCE_TABLE_H
#define MAP_REDUCE_TABLE_H

#include "hashing.h"
#include "keys.h"

typedef struct {
    uint64_t a, b;
    int64_t sum;
    uint32_t kind; /* 0 if the slot is empty */
    uint32_t number;
} Slot;

#define GROUP 16

typedef struct {
    uint64_t a, b, hash;
    int64_t value;
    uint32_t kind;
    uint32_t number; /* id of the key; set when the pair is added */
} Staged;

/* Values in insertion order, each with the id of its key. */
typedef struct {
    PyObject **values;
    uint32_t *numbers;
    size_t count, capacity;
} Log;

typedef struct Chunk Chunk;

typedef struct {
    PyObject_HEAD
    Slot *slots;
    void *memory; /* the allocation that contains the slots */
    size_t mask;  /* number of slots - 1 */
    size_t used, used_max;
    size_t held_bytes; /* memory used by slots, chunks and the log */
    uint64_t seeds[2];
    Chunk *chunks; /* linked list of storage for long keys */
    int counts;    /* whether each pair counts as 1, regardless of its value */
    int staged;
    Staged group[GROUP];
    OutBuffer items[GROUP]; /* encoded forms of the staged non-string keys */
    NumberTypes number_types;
    Slot **order; /* keys in the order that deal() computed; NULL if the table has changed since */
    Log log;      /* values collected by group() */
} Table;

/* A slot's kind is 1 + (bytes << 2 | code). The code is 0, 1 or 2 for a character width of 1, 2 or 4, and 3 for
 * ITEM_WIDTH. */
#define ITEM_WIDTH 6 /* pseudo-width for a key that is stored as a pickle item */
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

static inline int
is_item(uint32_t kind)
{
    return ((kind - 1) & 3) == ITEM_WIDTH >> 1;
}

/* Append a pair to the current group, which holds at most GROUP pairs. The memory from ``from`` up to the key must
 * be readable. */
static inline void
stage(Table *table, const char *key, size_t bytes, const char *from, int width, int64_t value)
{
    Staged *pair = &table->group[table->staged++];
    pair->kind = kind_of(bytes, width);
    pair->value = value;
    if (bytes <= 16) {
        load_short_key(key, bytes, from, &pair->a, &pair->b);
        pair->hash = hash_of_short(table->seeds, pair->a, pair->b, pair->kind);
    }
    else {
        pair->a = pair->hash = hash_of_long(table->seeds, key, bytes);
        pair->b = (uint64_t)(uintptr_t)key;
    }
    PREFETCH_FOR_WRITING(&table->slots[pair->hash & table->mask]);
}

/* Like stage(), for a key that is an exact str. */
static inline void
stage_text(Table *table, PyObject *key, int64_t value)
{
    int width = PyUnicode_KIND(key);
    const char *data = PyUnicode_DATA(key);
    /* A compact str stores its characters right after the object header, so the header is readable too. */
    const char *from = PyUnicode_IS_COMPACT(key) ? (const char *)key : data;
    stage(table, data, (size_t)PyUnicode_GET_LENGTH(key) * (size_t)width, from, width, value);
}

/* Add the staged pairs, start a new group, and return the number of pairs added. The result is less than the number
 * staged if the next sum would exceed 64 bits or there are too many keys. Return -1 if out of memory; the caller
 * must raise the exception. */
int add_staged(Table *table);

/* Empty the table and restore its initial number of slots. On failure, return -1 with an exception set and leave the
 * table unchanged. */
int reset_table(Table *table);

/* Free everything that the table owns, except its slots. */
void free_table_contents(Table *table);

/* Discard the key order that deal() computed. */
void forget_order(Table *table);

/* Create the Python object for a slot's key. Return NULL with an exception set on failure. */
PyObject *key_of(const Slot *slot);

/* Return a pointer to the bytes of a slot's key. A short key is first copied into ``buffer``. */
const char *characters_of(const Slot *slot, char buffer[16]);

/* Return partition_hash() for a slot's key, or UINT64_MAX with an exception set. */
uint64_t slot_partition_hash(const Slot *slot, uint64_t prime);

/* Pickle the slots as (keys, sums), or as (keys, [], sums) if ``counts`` is set. Return a bytes object, or NULL with
 * an exception set. */
PyObject *pickle_of(Slot *const *slots, Py_ssize_t count, int counts);

#endif
