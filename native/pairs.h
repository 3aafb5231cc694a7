/* Pairs stored as the bytes of their pickles, for jobs that sort, or that collect values of many keys.
 *
 * A pair of Python objects is four places in memory. Sorting, writing and freeing it read all four again, mostly
 * outside the processor's cache. Here a pair is written once, right after map returned it. Later steps move
 * entries of 24 bytes:
 *
 *     entry │ first: sort key │ key ──▶ item │ values ──▶ items │
 *
 * - A map task calls add() with the pairs that map returned, whose objects are then freed. A reduce task calls
 *   take() with whole segments, which are not copied. Both hold items (pickles.h), not objects. Of a segment an
 *   entry has a key with all its values there, which follow one another.
 * - ``first`` has 7 bytes of a text, and how many of them are used, or that more follow. A radix sort compares
 *   it. Texts that are equal so far and go on are sorted again by the bytes after their common beginning. The
 *   order of UTF-8 is that of characters, so this is the order of Python's strs.
 * - If partitions depend on hashes, ``first`` is the partition. In both cases equal pairs keep their order.
 * - pickled() copies items into segments. groups() creates the objects of some keys and their values for reduce.
 * - Keys must be all str, or all ints of 64 bits. If their order does not matter, they can also be all other keys
 *   of keys.h, which are sorted by their items. Values must have items. At the first other pair, the
 *   Python code continues with lists. It also does if many pairs share a long text, which pickle writes once.
 * - map can fill a list after it has given it. So add() stops at a list or dict that is referenced elsewhere. The
 *   Python code tries again later, and calls add_final() when map has ended.
 */

#ifndef MAP_REDUCE_PAIRS_H
#define MAP_REDUCE_PAIRS_H

#include "pickles.h"

/* Add the type Pairs to the module. -1: an exception. */
int add_pairs_type(PyObject *module);

#endif
