/* Small helpers shared by the other files of the C extension. */

#ifndef MAP_REDUCE_SUPPORT_H
#define MAP_REDUCE_SUPPORT_H

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <string.h>

#include "portable.h"

/* Number of items to prefetch ahead in loops whose items are scattered across memory. */
#define PREFETCH_DISTANCE 8

/* Number of pairs to process between releases of the GIL. They take longer than the 5 ms switch interval, after
 * which a waiting thread requests the GIL. With more frequent releases, that thread would wake up each time, fail to
 * acquire the GIL, and restart its wait without ever making the request. */
#define PAIRS_PER_YIELD (1 << 19)

/* PyMethodDef entry for a METH_FASTCALL function. */
#define FASTCALL(name) {#name, (PyCFunction)(void (*)(void))name, METH_FASTCALL, NULL}

/* Run signal handlers and let other threads run, as the interpreter's main loop does. Return -1 if a handler raised
 * an exception. */
int yield_now(void);

/* Call yield_now() once every PAIRS_PER_YIELD pairs. ``done`` is the number of pairs processed so far. */
static inline int
yield_periodically(Py_ssize_t done)
{
    return done % PAIRS_PER_YIELD ? 0 : yield_now();
}

/* Create a type from ``spec`` and add it to the module. Return -1 with an exception set on failure. */
int add_type(PyObject *module, PyType_Spec *spec);

/* Record that a Table or Pairs object now uses ``now`` bytes. ``held_bytes`` points to that object's counter. */
void track_bytes(size_t *held_bytes, size_t now);

/* Return the total memory recorded by track_bytes(). Python's object count does not reflect this memory. */
size_t total_tracked_bytes(void);

/* Incremental computation of a tuple's hash from its elements' hashes, as in CPython's Objects/tupleobject.c. */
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

/* Load a 128-bit integer in native byte order, which is how Arrow stores it. */
static inline Wide
read_wide(const char *at)
{
    uint64_t halves[2];
    memcpy(halves, at, sizeof halves);
    return (Wide){halves[PY_BIG_ENDIAN], halves[PY_LITTLE_ENDIAN]};
}

/* Compute hash((key,)) % prime from the key's own hash. The result must match execution/shuffle/keys.py. */
uint64_t partition_hash(Py_hash_t hash, uint64_t prime);

/* Argument checks. Each returns 1 if the arguments are valid, or 0 with TypeError set. */
int has_arguments(Py_ssize_t nargs, Py_ssize_t minimum, Py_ssize_t maximum);
int is_dict(PyObject *arg);
int are_lists(PyObject *const *arg, Py_ssize_t count);

/* Set ValueError for parallel lists of different lengths, and return NULL. */
PyObject *raise_length_mismatch(void);

#endif
