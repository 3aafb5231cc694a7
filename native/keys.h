/* Keys as items (pickles.h), so that tables and packed pairs can compare them as bytes.
 *
 * Such a key is text, bytes, an int of 64 bits, a float, a bool, a date, or a tuple of these. Two of them must be
 * equal exactly if their items are. But 1, 1.0 and True are equal, and have three items. So the keys of one table
 * have only one type of number in each position, which the first key with a number there decides. A key with another
 * type is refused, and so are NaN, -0.0 and None. The Python code then continues with a dict.
 */

#ifndef MAP_REDUCE_KEYS_H
#define MAP_REDUCE_KEYS_H

#include "pickles.h"

/* The type of the numbers in each position of some keys, as an opcode; 0: there was none yet. */
typedef struct {
    unsigned char opcodes[32];
} NumberTypes;

/* Whether an object needs no stand-in (execution/shuffle/keys.py): hashing it cannot fail or run Python code, and
 * equal keys are equal in every process. Unlike the functions below, this is for keys that stay objects. */
int is_plain_key(PyObject *key);

/* Write the item of a key. 1: done; 0: it is no such key, and a part of it can be written; -1: an exception. */
int write_key(OutBuffer *out, PyObject *key, NumberTypes *types);

/* Whether a valid item is such a key. */
int accept_key(const char *item, NumberTypes *types);

/* Python's hash of the item's value. -1: an exception. */
Py_hash_t hash_of_item(const char *item);

#endif
