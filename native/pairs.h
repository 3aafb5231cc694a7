/* Key-value pairs stored as pickled bytes, for jobs that sort or that collect the values of many keys.
 *
 * A pair of Python objects occupies four memory locations. Sorting, writing and freeing the pair each read all four
 * again, mostly with CPU cache misses. Here each pair is serialized once, right after the map function returns it.
 * Later steps move only 24-byte entries:
 *
 *     entry │ first: sort key │ key ──▶ item │ values ──▶ items │
 *
 * - A map task calls add() with the map function's pairs, whose objects are then freed. A reduce task calls take()
 *   with whole segments, which are not copied. In both cases the data is stored as items (pickles.h), not as
 *   objects. An entry for a segment refers to one key and all its values in that segment, which are contiguous.
 * - For a string key, ``first`` holds 7 bytes, plus the number of bytes used or a marker that more follow. A radix
 *   sort orders the entries by this field. Longer strings that are equal so far are sorted again by the bytes after
 *   their common prefix. UTF-8 byte order matches code point order, so the result is Python's str order.
 * - With hash partitioning, ``first`` is the partition number. Both sorts are stable.
 * - pickled() copies items into segments. groups() creates the objects of a range of keys and their values for the
 *   reduce function.
 * - Keys must be all str or all 64-bit ints. If their order does not matter, they can instead all be of the other
 *   types in keys.h, which are sorted by their items. Values must be encodable as items. At the first unsupported
 *   pair, the Python code falls back to lists. It also does so if many pairs share a long string, which pickle
 *   writes only once.
 * - A map function can fill a list after emitting it, so add() stops at a list or dict that is referenced elsewhere.
 *   The Python code retries later, and calls add_final() once the map function has finished.
 */

#ifndef MAP_REDUCE_PAIRS_H
#define MAP_REDUCE_PAIRS_H

#include "pickles.h"

/* Add the Pairs type to the module. Return -1 with an exception set on failure. */
int add_pairs_type(PyObject *module);

#endif
