/* Encoding of keys as pickle items (pickles.h), so that Table and Pairs can compare them as bytes.
 *
 * A supported key is a str, bytes, 64-bit int, float, bool or date, or a tuple of these. Two keys must be equal if
 * and only if their items are equal. However, 1, 1.0 and True are equal but have three different items. A table
 * therefore allows only one numeric type at each position, determined by the first key that has a number there. Keys
 * with another numeric type are rejected, as are NaN, -0.0 and None. The Python code then falls back to a dict.
 */

#ifndef MAP_REDUCE_KEYS_H
#define MAP_REDUCE_KEYS_H

#include "pickles.h"

/* The numeric type seen at each position of a table's keys, as an opcode, or 0 if no number has occurred there yet. */
typedef struct {
    unsigned char opcodes[32];
} NumberTypes;

/* Return whether an object can be used as a key directly, without a stand-in (execution/shuffle/keys.py). Hashing
 * such a key cannot fail or run Python code, and equal keys are equal in every process. Unlike the functions below,
 * this check is for keys that remain Python objects. */
int is_plain_key(PyObject *key);

/* Like is_plain_key(), but also accept the keys of library_types.h, and frozensets and named tuples of accepted keys.
 * This can trigger the GC, and hashing an accepted key can run Python code. */
int is_canonical_key(PyObject *key);

/* Encode a key as a pickle item. Return 1 on success, 0 if the key is unsupported (it may have been partly written),
 * or -1 with an exception set. */
int write_key(OutBuffer *out, PyObject *key, NumberTypes *types);

/* Return whether a valid pickle item is a supported key. */
int accept_key(const char *item, NumberTypes *types);

/* Return Python's hash of the item's value, or -1 with an exception set. */
Py_hash_t hash_of_item(const char *item);

#endif
