/* A hash table from keys to the sums of their ints: what a word count does for each word.
 *
 * A Python dict costs an object for each key and each sum, and three memory accesses for each pair. Here a pair
 * costs one access, because the slot holds the key's characters and its sum.
 *
 *     slot │ a, b: characters │ sum │ kind: width and length │ number: order of insertion │
 *
 * - A key of up to 16 bytes is stored in a and b, padded with zeros (load_short_key()). For a longer key, a is its
 *   hash and b the address of a copy of its characters, which the table owns.
 * - Keys are the characters as Python stores them, 1, 2 or 4 bytes wide. A str always has the narrowest possible
 *   width, so equal strs have equal bytes.
 * - Any other key, such as an int, a tuple or a date, is stored as the bytes of its item (keys.h).
 * - Pairs are added in groups. stage() hashes a pair and prefetches its slot, and add_staged() then adds the whole
 *   group. So the processor waits for memory once for each group, not once for each pair.
 * - Random seeds prevent an attacker from choosing keys that collide. The partition of a key depends on Python's
 *   own hash, so that equal keys meet whether a table or a dict has summed them.
 * - The table refuses the first pair that is not such a key with an int of 64 bits. The Python code then takes
 *   over the table's keys, and continues with a dict.
 * - A table can hold all values of its keys instead of sums. group() logs the values in order of arrival, with
 *   the numbers of their keys, and listed() orders the log by a counting sort.
 * - The table's contents are written as ordinary pickles (pickles.h). So readers of map outputs and results need
 *   not know about it, although merge() reads them faster.
 *
 * To add pairs from C, stage() up to GROUP pairs whose characters do not move, call add_staged(), and repeat.
 * This needs the interpreter's lock only if memory runs out.
 */

#ifndef MAP_REDUCE_TABLE_H
#define MAP_REDUCE_TABLE_H

#include "hashing.h"
#include "keys.h"

typedef struct {
    uint64_t a, b;
    int64_t sum;
    uint32_t kind; /* 0: the slot is free */
    uint32_t number;
} Slot;

#define GROUP 16

typedef struct {
    uint64_t a, b, hash;
    int64_t value;
    uint32_t kind;
    uint32_t number;      /* of the key, once the pair is added */
} Staged;

/* The values in order of arrival, each with the number of its key. */
typedef struct {
    PyObject **values;
    uint32_t *numbers;
    size_t count, room;
} Log;

typedef struct Chunk Chunk;

typedef struct {
    PyObject_HEAD
    Slot *slots;
    void *memory;         /* the allocation that contains the slots */
    size_t mask;          /* number of slots - 1 */
    size_t used, used_max;
    size_t held_bytes;    /* by slots and chunks */
    uint64_t seeds[2];
    Chunk *chunks;        /* with the characters of long keys */
    int counts;           /* each pair counts 1, whatever its value */
    int staged;
    Staged group[GROUP];
    OutBuffer items[GROUP]; /* of the staged keys that are no str */
    NumberTypes number_types;
    Slot **order;         /* the keys as deal() ordered them; NULL: they have changed since */
    Log log;              /* of group() */
} Table;

/* A kind is 1 + (bytes << 2 | code), with the code of a width: 1: 0, 2: 1, 4: 2, ITEM_WIDTH: 3. */
#define ITEM_WIDTH 6 /* passed as the width of a key that is an item */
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

/* Append a pair to the current group, which has room for GROUP pairs. The memory from ``from`` up to the key must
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

/* The same with a plain str. */
static inline void
stage_text(Table *table, PyObject *key, int64_t value)
{
    int width = PyUnicode_KIND(key);
    const char *data = PyUnicode_DATA(key);
    const char *from = PyUnicode_IS_COMPACT(key) ? (const char *)key : data; /* the object, whose characters follow */
    stage(table, data, (size_t)PyUnicode_GET_LENGTH(key) * (size_t)width, from, width, value);
}

/* Add the staged pairs, begin a new group, and return how many were added. Fewer than were staged: the next sum
 * would exceed 64 bits, or there are too many keys. -1: no memory; the caller must raise the error. */
int add_staged(Table *table);

/* Make the table empty, with its initial number of slots. -1: an exception, and the table is unchanged. */
int reset_table(Table *table);

/* Free everything that the table owns, except its slots. */
void free_table_contents(Table *table);

/* Drop the order that deal() has computed. */
void forget_order(Table *table);

/* The key of a slot as an object. NULL: an exception. */
PyObject *key_of(const Slot *slot);

/* The characters of a slot's key. Those of a short key are copied into ``room``. */
const char *characters_of(const Slot *slot, char room[16]);

/* partition_hash() for the key of a slot. UINT64_MAX: an exception. */
uint64_t slot_partition_hash(const Slot *slot, uint64_t prime);

/* Return the pickle of these slots as bytes; with an empty list of counts, or without. NULL: an exception. */
PyObject *pickle_of(Slot *const *slots, Py_ssize_t count, int counts);

#endif
