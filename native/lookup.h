/* Looks up a job's results directly in their pickles, for use by the functions of a later job.
 *
 * A dict would cost each worker two objects per key, and each lookup would touch four distant memory locations.
 * Instead, the bytes stay as the reduce tasks wrote them (pickles.h), and a hash index stores the offsets of each
 * key and its value:
 *
 *     slot │ tag: 32 bits of the key's hash │ key ──▶ item │ value ──▶ item │
 *
 * - Each lookup creates a new object for the value, so values must be numbers or None. A list could be mutated, and
 *   a string that a map function puts into many pairs must be a single object. Keys must be str or int.
 * - Objects of other types can equal such keys, as 1.0 equals 1. They are looked up in ``self.as_dict()``, which the
 *   subclass in pickling/broadcast.py provides.
 */

#ifndef MAP_REDUCE_LOOKUP_H
#define MAP_REDUCE_LOOKUP_H

#include "pickles.h"

/* Add the Lookup type to the module. Return -1 with an exception set on failure. */
int add_lookup_type(PyObject *module);

#endif
