/* Small helpers that the other files of the compiled module share. */

#ifndef MAP_REDUCE_SUPPORT_H
#define MAP_REDUCE_SUPPORT_H

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <string.h>

#include "portable.h"

/* A loop over items that lie all over memory prefetches the item that is this many steps ahead. */
#define PREFETCH_DISTANCE 8

/* So many pairs take longer than the 5 ms after which a waiting thread asks for the interpreter's lock. If the
 * lock were released more often, that thread would be woken each time, come too late, and never ask. */
#define PAIRS_PER_YIELD (1 << 19)

/* An entry of a PyMethodDef table. */
#define FASTCALL(name) {#name, (PyCFunction)(void (*)(void))name, METH_FASTCALL, NULL}

/* Run signal handlers and let other threads run, as the interpreter's own loop does. -1: a handler has raised. */
int yield_now(void);

/* Call yield_now() at regular intervals. ``done`` is the number of pairs handled so far. */
static inline int
yield_periodically(Py_ssize_t done)
{
    return done % PAIRS_PER_YIELD ? 0 : yield_now();
}

/* Create a type, and add it to the module. -1: an exception. */
int add_type(PyObject *module, PyType_Spec *spec);

/* Record that a table or a set of pairs now uses ``now`` bytes. ``held_bytes`` is its own counter. */
void track_bytes(size_t *held_bytes, size_t now);

/* The sum of these counters: memory that Python's count of objects does not show. */
size_t total_tracked_bytes(void);

/* The hash of a tuple, computed from the hashes of its parts. The formula is that of Python's Objects/tupleobject.c. */
#define TUPLE_HASH_START 2870177450012600261u

static inline uint64_t
add_to_tuple_hash(uint64_t state, Py_hash_t hash)
{
    state += (uint64_t)hash * 14029467366897019727u;
    return (state << 31 | state >> 33) * 11400714785074694791u;
}

static inline Py_hash_t
finish_tuple_hash(uint64_t state, uint64_t length)
{
    state += length ^ (TUPLE_HASH_START ^ 3527539u);
    return state == UINT64_MAX ? 1546275796 : (Py_hash_t)state;
}

/* Load an int of 128 bits in the machine's order of bytes, as Arrow has it. */
static inline Wide
read_wide(const char *at)
{
    uint64_t halves[2];
    memcpy(halves, at, sizeof halves);
    return (Wide){halves[PY_BIG_ENDIAN], halves[PY_LITTLE_ENDIAN]};
}

/* hash((key,)) % prime, as in execution/shuffle/keys.py, computed from the key's own hash. */
uint64_t partition_hash(Py_hash_t hash, uint64_t prime);

/* Checks of arguments. 1: they are right; 0: TypeError is set. */
int has_arguments(Py_ssize_t nargs, Py_ssize_t least, Py_ssize_t most);
int is_dict(PyObject *arg);
int are_lists(PyObject *const *arg, Py_ssize_t count);

/* Set ValueError for parallel lists of different lengths, and return NULL. */
PyObject *raise_length_mismatch(void);

#endif
